"""Blocking streams beside grpcio's: both carry the same messages, and the table has each side."""

import re

import pytest

import ztransport.sync as zt
from comparisons.contenders import grpc_blocking, plan, published, zt_streams
from comparisons.contenders.processes import Cell, open_stage
from comparisons.contenders.protocol import BLOCKING_STREAMS, DOWNLOAD, EXCHANGE, UPLOAD, Sample
from comparisons.contenders.zt_face import settings


def client_config(stage, cell):
    return stage._driver_config(cell, stage._server(cell), stage._driver(cell, 0))


@pytest.mark.slow
def test_both_systems_download_and_upload_eight_messages_and_echo_one():
    with open_stage() as stage:
        config = client_config(stage, Cell("grpc-sync", DOWNLOAD))
        with grpc_blocking.open_channel(config) as channel:
            works = DOWNLOAD, UPLOAD, EXCHANGE
            theirs = [grpc_blocking.call_of(work, channel)(b"x") for work in works]
        config = client_config(stage, Cell("zt-sync", DOWNLOAD))
        with zt.open_node(**settings(config, is_server=False)) as node:
            peer = node.connect(f"{config.host}:{config.port}")
            with peer.open_stream("exchange") as stream:
                stream.send(b"x")
                stream.finish()
                ours = [zt_streams.download(peer, b"x"), zt_streams.upload(peer, b"x"), *stream]
    assert ours == theirs == [[b"x"] * 8, b"8", b"x"]


def test_the_table_divides_grpcios_cpu_time_by_ours_for_each_side():
    cells = plan.cells(plan.CONTENDERS, BLOCKING_STREAMS)
    found = {cell: [Sample(100, 0, 1.0, client_cpu_s=0.2, server_cpu_s=0.4)] for cell in cells}
    found[Cell("grpc-sync", UPLOAD)] = [Sample(100, 0, 1.0, client_cpu_s=0.6, server_cpu_s=0.2)]
    table = re.sub(r" \[.*?\]| (?= )", "", published.blocking_streams(found))
    assert "| a new stream that uploads 8 messages | 3.0 | 0.50 |" in table
