"""A TCC participant with Django and its models: a card with a limit of 100 euros.

Try is /block, confirm is /charge, and cancel is /unblock. Blocked money cannot be spent elsewhere.
"""

from pathlib import Path

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection, models
from django.db.models import F
from django.urls import path

from quorumlog import Refused, create_table, django_participant

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(__file__).with_suffix(".db")}
settings.configure(DATABASES={"default": database}, ROOT_URLCONF=__name__, DEBUG=True)
django.setup()


class Card(models.Model):
    blocked = models.IntegerField(default=0)
    spent = models.IntegerField(default=0)

    class Meta:
        app_label = "card"


@django_participant(connection)
def block(cursor: object, euros: int) -> None:
    has_enough = Card.objects.filter(spent__lte=100 - euros - F("blocked"))
    if not has_enough.update(blocked=F("blocked") + euros):
        raise Refused("over the limit")


@django_participant(connection)
def charge(cursor: object, euros: int) -> None:
    Card.objects.update(blocked=F("blocked") - euros, spent=F("spent") + euros)


@django_participant(connection)
def unblock(cursor: object, euros: int) -> None:
    Card.objects.update(blocked=F("blocked") - euros)


urlpatterns = [path("block", block), path("charge", charge), path("unblock", unblock)]

create_table(connection)
if Card._meta.db_table not in connection.introspection.table_names():
    with connection.schema_editor() as editor:
        editor.create_model(Card)
    Card.objects.create()
call_command("runserver", "127.0.0.1:8084", use_reloader=False)
