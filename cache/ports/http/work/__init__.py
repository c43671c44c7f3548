"""The dashboard's page on jobs."""
