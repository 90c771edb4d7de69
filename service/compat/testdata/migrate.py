"""Runs one line of Python as an Alembic or Django migration, for migrate_test.go.

The arguments are the tool, the database URL and the line. Standard input becomes the variable sql.
"""

import sys

import django
import psycopg
import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations
from django.conf import settings
from django.db import connection, migrations
from django.db.migrations.state import ProjectState

tool, url, line = sys.argv[1:]
sql = sys.stdin.read()

if tool == "Alembic":
    with sqlalchemy.create_engine(url.replace("postgres:", "postgresql+psycopg:", 1)).begin() as conn:
        op = Operations(MigrationContext.configure(conn))
        eval(line)
else:
    options = psycopg.conninfo.conninfo_to_dict(url)
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}})
    django.setup()
    migration = migrations.Migration("fanfare", "app")
    migration.operations = [eval(line)]
    with connection.schema_editor() as editor:
        migration.apply(ProjectState(), editor)
