"""Django settings for the library example."""

import os

SECRET_KEY = "insecure-example-key"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "examples.library.views"
STATIC_URL = "static/"
USE_TZ = True

DATABASES = {
    # Each request is one transaction, so that RetryMiddleware can run the request again after a
    # conflict or a failover.
    "default": {
        "ENGINE": "raftsql.django",
        "NAME": os.environ["EXAMPLE_URL"],
        "ATOMIC_REQUESTS": True,
        "CONN_MAX_AGE": None,
        # Requests are serializable, and don't hold the write lock while the view runs.
        "OPTIONS": {"isolation_level": "CONCURRENT"},
    },
    # The same database, read from the connected node. Results may be slightly out of date.
    "replica": {
        "ENGINE": "raftsql.django",
        "NAME": os.environ["EXAMPLE_URL"],
        "CONN_MAX_AGE": None,
        "OPTIONS": {"consistency": "stale"},
        "TEST": {"MIRROR": "default"},
    },
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

INSTALLED_APPS = [
    "examples.library",
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
]
MIDDLEWARE = [
    "raftsql.django.RetryMiddleware",  # first, so that retries rerun all middleware
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
