"""A Django project for `manage.py test`."""
