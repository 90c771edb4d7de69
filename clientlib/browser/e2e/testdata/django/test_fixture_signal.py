"""Shows the trap that the guide warns about: a fixture's signal hides the test's own."""

from django.test import TestCase

from tickets.models import Team
from tickets.tests import signals


class FixtureSignalTest(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.team = Team.objects.create()
        cls.team.tickets.create(title="Printer")

    def test_later_write_adds_no_signal(self):
        before = signals()
        self.assertEqual(before, [("tickets", str(self.team.pk))])
        self.team.tickets.update(closed=True)
        self.assertEqual(signals(), before)
