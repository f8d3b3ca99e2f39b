"""Sends records through python-logging-loki using its documented setup."""

import logging
import sys

import logging_loki

url, count, token = sys.argv[1], int(sys.argv[2]), sys.argv[3]
handler = logging_loki.LokiHandler(
    url=f"{url}/loki/api/v1/push",
    tags={"application": "python-client"},
    auth=("username", token),
    version="1",
)
logger = logging.getLogger("clients.python")
logger.setLevel(logging.INFO)
logger.addHandler(handler)
for number in range(count):
    logger.warning("python record %d", number, extra={"tags": {"service": "python-client"}})
