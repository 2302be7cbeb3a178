import json
import os

import pymysql

pymysql.install_as_MySQLdb()  # mysqlclient has no wheels

INSTALLED_APPS = ["quorumlog.django"]
DATABASES, TASKS = json.loads(os.environ["TEST_SITE"])
