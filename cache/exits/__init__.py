"""Lets a member leave gracefully at each orderly end of its process, so that it loses no entries."""
