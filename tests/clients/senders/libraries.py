"""Third-party Python clients, each with its documented setup."""

import json
import logging
import socket
import time
from pathlib import Path

import datadog_api_client
import elasticsearch.helpers
import fluent.sender
import graypy
import grpc
import opensearchpy.helpers
import pygelf
from datadog_api_client.v2.api.logs_api import LogsApi
from datadog_api_client.v2.model.http_log import HTTPLog
from datadog_api_client.v2.model.http_log_item import HTTPLogItem
from opentelemetry._logs import SeverityNumber
from opentelemetry.exporter.otlp.proto.grpc._log_exporter import OTLPLogExporter as GrpcExporter
from opentelemetry.exporter.otlp.proto.http._log_exporter import OTLPLogExporter as HttpExporter
from opentelemetry.sdk._logs import LoggerProvider
from opentelemetry.sdk._logs.export import BatchLogRecordProcessor
from opentelemetry.sdk.resources import Resource
from rfc5424logging import FRAMING_OCTET_COUNTING, Rfc5424SysLogHandler
from splunk_handler import SplunkHandler

from job import HOST, Job, Record


def handle(handler: logging.Handler, record: Record, **extra: object) -> None:
    level = getattr(logging, record.level.upper())
    said = {"name": "shop", "msg": record.text, "levelno": level, "levelname": logging.getLevelName(level), "created": record.ms / 1000}
    handler.handle(logging.makeLogRecord({**said, **record.fields, **extra}))


def otlp(job: Job, exporter: GrpcExporter | HttpExporter) -> None:
    provider = LoggerProvider(resource=Resource.create({"service.name": "shop"}))
    provider.add_log_record_processor(BatchLogRecordProcessor(exporter))
    logger = provider.get_logger("shop")
    for record in job.records:
        logger.emit(timestamp=record.ms * 10**6, severity_number=SeverityNumber[record.level.upper()], body=record.text, attributes=record.fields)
    provider.shutdown()


def otlp_http(job: Job) -> None:
    otlp(job, HttpExporter(endpoint=f"{job.url}/v1/logs", certificate_file=job.authority, headers={"Authorization": f"Bearer {job.token}"}))


def otlp_grpc(job: Job) -> None:
    trust, headers = grpc.ssl_channel_credentials(Path(job.authority).read_bytes()), {"authorization": f"Bearer {job.token}"}
    otlp(job, GrpcExporter(endpoint=f"https://{HOST}:{job.ports['grpc']}", credentials=trust, headers=headers, compression=grpc.Compression.Gzip))


def document(record: Record) -> dict[str, object]:
    return {"@timestamp": record.iso, "message": record.text, "log": {"level": record.level}, **record.fields}


def elasticsearch_py(job: Job) -> None:
    client = elasticsearch.Elasticsearch(job.url, ca_certs=job.authority, api_key=job.token, http_compress=True)
    assert client.ping() and client.info()["version"]["number"]
    if not client.indices.exists(index="shop"):
        client.indices.create(index="shop")
    actions = [{"_op_type": "create", "_index": "shop", "_id": at, "_source": document(record)} for at, record in enumerate(job.records)]
    client.create(index="shop", id="0", document=document(job.records[0]))
    elasticsearch.helpers.bulk(client, actions[1:120])
    stored, refused = elasticsearch.helpers.bulk(client, actions, raise_on_error=False)
    assert (stored, [item["create"]["status"] for item in refused]) == (80, [409] * 120)


def opensearch_py(job: Job) -> None:
    client = opensearchpy.OpenSearch([job.url], ca_certs=job.authority, http_auth=("shop", job.token))
    opensearchpy.helpers.bulk(client, [{"_index": "shop", **document(record)} for record in job.records])


def fluent_logger(job: Job) -> None:
    with fluent.sender.FluentSender("shop", host=HOST, port=job.ports["forward-open"], nanosecond_precision=True) as sender:
        for record in job.records:
            assert sender.emit_with_time("orders", fluent.sender.EventTime(record.ms / 1000), {"message": record.text, "level": record.level, **record.fields})


def splunk_handler(job: Job) -> None:
    handler = SplunkHandler(host=HOST, port=job.ports["http"], token=job.token, index="main", verify=job.authority, allow_overrides=True)
    for record in job.records:
        event = json.dumps({"message": record.text, "level": record.level, **record.fields})
        handle(handler, record, msg=event, _time=record.ms / 1000)
    handler.close()


def datadog(job: Job) -> None:
    configuration = datadog_api_client.Configuration(host=job.url, api_key={"apiKeyAuth": job.token}, ssl_ca_cert=job.authority)
    items = [HTTPLogItem(message=one.text, service="shop", ddtags="env:test", status=one.level, timestamp=one.iso, **one.fields) for one in job.records]
    with datadog_api_client.ApiClient(configuration) as client:
        LogsApi(client).submit_log(HTTPLog(items))


def pygelf_tls(job: Job) -> None:
    tls = {"validate": True, "ca_certs": job.authority, "certfile": job.certificate, "keyfile": job.key}
    handler = pygelf.GelfTlsHandler(host=HOST, port=job.ports["gelf"], include_extra_fields=True, **tls)
    for record in job.records:
        handle(handler, record)
    handler.close()


def graypy_udp(job: Job) -> None:
    handler = graypy.GELFUDPHandler(HOST, job.ports["gelf-udp"], gelf_chunker=graypy.handler.GELFWarningChunker(chunk_size=200))
    for record in job.records:
        handle(handler, record)
        # UDP has no backpressure and the receive buffer is small, so pace the datagrams.
        time.sleep(0.005)
    handler.close()


def rfc5424(job: Job) -> None:
    tls = {"tls_enable": True, "tls_ca_bundle": job.authority, "tls_client_cert": job.certificate, "tls_client_key": job.key}
    handler = Rfc5424SysLogHandler((HOST, job.ports["syslog"]), socktype=socket.SOCK_STREAM, framing=FRAMING_OCTET_COUNTING, **tls)
    for record in job.records:
        handle(handler, record, structured_data={"shop@32473": record.fields})
    handler.close()


SENDERS = {
    "otlp-http-py": otlp_http,
    "otlp-grpc-py": otlp_grpc,
    "elasticsearch-py": elasticsearch_py,
    "opensearch-py": opensearch_py,
    "fluent-logger-py": fluent_logger,
    "splunk-handler": splunk_handler,
    "datadog-api-client": datadog,
    "pygelf": pygelf_tls,
    "graypy": graypy_udp,
    "rfc5424-logging-handler": rfc5424,
}
