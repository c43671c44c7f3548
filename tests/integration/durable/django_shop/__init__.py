"""A Django project. `test_django.py` runs its cases in other processes, because settings are global."""
