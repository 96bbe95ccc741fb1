"""A lending library built with Django, served by four gunicorn workers.

    python -m examples.library                # then open http://127.0.0.1:8000/

Log in at /admin/ with the user name "admin" and the password "admin".
"""

import argparse
import os
import subprocess
import sys
from contextlib import suppress

from examples.cluster import cluster, without_password

TITLES = ("Dune", "Emma", "Momo", "Ulysses")


def seed_database() -> None:
    """Run the migrations, and create the admin user and some books if they don't exist."""
    import django
    from django.core.management import call_command

    django.setup()
    call_command("migrate", verbosity=0)

    from django.contrib.auth.models import User

    from examples.library.models import Book

    if not User.objects.filter(username="admin").exists():
        User.objects.create_superuser("admin", password="admin")
    for title in TITLES:
        Book.objects.get_or_create(title=title, defaults={"copies": 5})


def main() -> None:
    """Serve until Ctrl-C."""
    parser = argparse.ArgumentParser(
        "examples.library", description="Serve a Django lending library."
    )
    parser.add_argument("--port", type=int, default=8000)
    port = parser.parse_args().port
    with cluster() as url:
        os.environ |= {"EXAMPLE_URL": url, "DJANGO_SETTINGS_MODULE": "examples.library.settings"}
        seed_database()
        print(f"cluster  {without_password(url)}\npage     http://127.0.0.1:{port}/", flush=True)
        command = [sys.executable, "-m", "gunicorn", "--workers=4", f"--bind=127.0.0.1:{port}"]
        subprocess.run([*command, "--log-level=warning", "examples.library.wsgi"], check=False)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
