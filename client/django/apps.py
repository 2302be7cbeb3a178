"""The Django application."""

from django.apps import AppConfig


class QuorumlogConfig(AppConfig):
    """Sets the label, which would otherwise be "django"."""

    name = "quorumlog.django"
    label = "quorumlog"
