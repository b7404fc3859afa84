"""A saga participant on grpcio: a wallet that starts with ten euros. PayBack is the compensation of Pay."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc

from quorumlog import Refused, create_table, grpc_participant

messages, services = grpc.protos_and_services("wallet.proto")  # or import what protoc has generated


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


class Wallet(services.WalletServicer):
    @grpc_participant(connect)
    def Pay(self, cursor, request, context):
        cursor.execute("UPDATE wallet SET euros = euros - ? WHERE euros >= ?", [request.euros] * 2)
        if cursor.rowcount == 0:
            raise Refused("not enough money")
        return messages.Receipt()

    @grpc_participant(connect)
    def PayBack(self, cursor, request, context):
        cursor.execute("UPDATE wallet SET euros = euros + ?", [request.euros])
        return messages.Receipt()


create_table(connect)
with closing(connect()) as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS wallet AS SELECT 10 AS euros")
server = grpc.server(ThreadPoolExecutor(8))
services.add_WalletServicer_to_server(Wallet(), server)
server.add_insecure_port("127.0.0.1:8093")
server.start()
server.wait_for_termination()
