"""Stores increasing numbers in a database, and prints the result of each attempt as a line of JSON.

Usage: writer.py postgres|postgres-by-name|mariadb|sentinel|cluster|mongodb ARGUMENT...
"""

import json
import socket
import sys
import time
from typing import Any

import psycopg
import pymongo
import pymysql
import redis

INTERVAL = 0.1
MAX_WRITES = 6000
MARIADB_READ_ONLY = 1290

# The SQL drivers have no common type.
Connection = Any


class Database:
    """A client. If a write fails, member is still set if the server itself responded."""

    member = ""

    def write(self, number: int) -> None:
        raise NotImplementedError


class SQL(Database):
    """One session without timeouts. Like a pool's, it is replaced when it breaks, but not after a read-only error."""

    connection: Connection = None
    member_query = ""

    def connect(self) -> Connection:
        raise NotImplementedError

    def is_read_only(self, error: Exception) -> bool:
        raise NotImplementedError

    def write(self, number: int) -> None:
        try:
            if self.connection is None:
                self.connection = self.connect()
                with self.connection.cursor() as cursor:
                    cursor.execute(self.member_query)
                    self.member = cursor.fetchone()[0]
            with self.connection.cursor() as cursor:
                cursor.execute("INSERT INTO ledger VALUES (%s)", (number,))
        except Exception as error:
            if not self.is_read_only(error):
                self.connection, self.member = None, ""
            raise


class Postgres(SQL):
    member_query = "SELECT member()"

    def __init__(self, url: str) -> None:
        self.url = url

    def connect(self) -> Connection:
        return psycopg.connect(self.url, autocommit=True)

    def is_read_only(self, error: Exception) -> bool:
        return isinstance(error, psycopg.errors.ReadOnlySqlTransaction)


class PostgresByName(Postgres):
    """Resolves a name and connects for each write. It takes turns among the addresses, so that no wrong one hides."""

    def __init__(self, name: str, password: str) -> None:
        self.name = name
        self.options = f"dbname=shop user=shop password={password} connect_timeout=2 tcp_user_timeout=2000"
        self.options += " keepalives_idle=1 keepalives_interval=1"

    def write(self, number: int) -> None:
        if self.connection is not None:
            self.connection.close()
        self.connection, self.member = None, ""
        addresses = sorted(socket.gethostbyname_ex(self.name)[2])
        self.url = f"host={addresses[number % len(addresses)]} {self.options}"
        super().write(number)


class MariaDB(SQL):
    member_query = "SELECT @@hostname"

    def __init__(self, port: str, password: str) -> None:
        self.options = {"host": "127.0.0.1", "port": int(port), "user": "shop", "password": password}

    def connect(self) -> Connection:
        return pymysql.connect(database="shop", autocommit=True, **self.options)

    def is_read_only(self, error: Exception) -> bool:
        return error.args[:1] == (MARIADB_READ_ONLY,)


class Sentinel(Database):
    def __init__(self, password: str, *hosts: str) -> None:
        options = {"password": password, "socket_timeout": 2}
        sentinels = redis.Sentinel([(host, 26379) for host in hosts], sentinel_kwargs=options, **options)
        self.client = sentinels.master_for("cache")

    def write(self, number: int) -> None:
        self.client.set(f"ledger:{number}", number)


class Cluster(Database):
    def __init__(self, password: str, *hosts: str) -> None:
        seeds = [redis.cluster.ClusterNode(host, 6379) for host in hosts]
        self.client = redis.RedisCluster(startup_nodes=seeds, password=password, socket_timeout=2)

    def write(self, number: int) -> None:
        self.client.set(f"ledger:{number}", number)


class MongoDB(Database):
    def __init__(self, url: str) -> None:
        self.ledger = pymongo.MongoClient(url, w="majority", timeoutMS=10000).shop.ledger

    def write(self, number: int) -> None:
        self.ledger.insert_one({"_id": number})


def main() -> None:
    kinds: dict[str, Any] = {
        "postgres": Postgres,
        "postgres-by-name": PostgresByName,
        "mariadb": MariaDB,
        "sentinel": Sentinel,
        "cluster": Cluster,
        "mongodb": MongoDB,
    }
    database: Database = kinds[sys.argv[1]](*sys.argv[2:])
    for number in range(MAX_WRITES):
        failure = ""
        try:
            database.write(number)
        except Exception as error:
            failure = repr(error)
        sys.stdout.write(json.dumps({"number": number, "member": database.member, "error": failure}) + "\n")
        time.sleep(INTERVAL)


if __name__ == "__main__":
    main()
