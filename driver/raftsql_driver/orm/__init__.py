"""What the SQLAlchemy dialect and the Django backend share."""
