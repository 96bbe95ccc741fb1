"""The implementation of the Django backend. Applications use it through `raftsql.django`."""
