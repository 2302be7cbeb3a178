import json
import os

INSTALLED_APPS = ["quorumlog.django"]
DATABASES, TASKS = json.loads(os.environ["TEST_SITE"])
