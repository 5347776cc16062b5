"""The sources and destinations of the test of conservation. They are written and read without Starling."""

import csv
import itertools
import threading

import adbc_driver_postgresql.dbapi
import deltalake
import pyarrow as pa
import pyarrow.parquet as pq
from kept_values import from_json, to_cell, to_json

# In a text file, the line of a row with this `x` is damaged. The first rows stay whole, since they show the format.
TORN = "torn"
WHOLE_ROWS = 3


def arrow_table(columns, rows):
    return pa.Table.from_pylist(rows, pa.schema({name: kind.arrow for name, kind in columns.items()}))


def from_line(line):
    return from_json(line + '"}' if line.endswith(TORN) else line)


def read_file(path):
    if path.suffix == ".parquet":
        return pq.ParquetFile(path).read().to_pylist()
    with path.open(newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file) if path.suffix == ".csv" else (from_line(line.strip()) for line in file))


def read_delta(path):
    return deltalake.DeltaTable(path).to_pyarrow_dataset().to_table().to_pylist()


class Database:
    """One connection to PostgreSQL for all threads, because connecting takes longer than any statement here."""

    def __init__(self, uri):
        self.connection = adbc_driver_postgresql.dbapi.connect(uri, autocommit=True)
        self.lock = threading.Lock()

    def ask(self, statement):
        with self.lock, self.connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def create(self, table, types):
        self.ask(f"CREATE TABLE {table} ({', '.join(f'{name} {sql}' for name, sql in types.items())})")

    def read(self, table):
        """None if there is no such table."""
        if self.ask(f"SELECT to_regclass('{table}') IS NULL") == [(True,)]:
            return None
        return [from_json(row) for (row,) in self.ask(f"SELECT to_jsonb(whole)::text FROM {table} whole")]


class FileSource:
    """A folder of CSV, JSON or Parquet files."""

    def __init__(self, folder, columns, extension):
        folder.mkdir()
        self.folder, self.columns, self.format = folder, columns, extension
        self.address = f"{folder}/"
        self.numbers = itertools.count()
        self.written = []

    def add(self, rows):
        path = self.folder / f"{next(self.numbers)}.{self.format}"
        self.written += rows
        if self.format == "parquet":
            pq.write_table(arrow_table(self.columns, rows), path, row_group_size=max(4, len(rows) // 3))
            return

        with path.open("w", newline="", encoding="utf-8") as file:
            if self.format == "csv":
                csv.writer(file).writerow(self.columns)
            for index, row in enumerate(rows):
                is_torn = row["x"] == TORN and index >= WHOLE_ROWS
                if self.format == "csv":
                    csv.writer(file).writerow([*map(to_cell, row.values()), *["surplus"] * is_torn])
                else:
                    line = to_json(row)
                    print(line[: line.index(TORN) + len(TORN)] if is_torn else line, file=file)

    def compact(self):
        rows, self.written = self.written, []
        for path in list(self.folder.iterdir()):
            path.unlink()
        self.add(rows)

    def empty(self):
        self.written = []
        self.compact()

    def read(self):
        """The rows, in the units that `onlyNew` scores once."""
        return {path.name: read_file(path) for path in sorted(self.folder.iterdir())}


class DeltaSource:
    format = "delta"

    def __init__(self, folder, columns):
        self.folder, self.columns = folder, columns
        self.address = f"{folder}/"

    def add(self, rows):
        table = arrow_table(self.columns, rows)
        # Delta has neither unsigned integers nor a type for nulls.
        wider = {pa.uint8(): pa.int16(), pa.uint16(): pa.int32(), pa.uint32(): pa.int64()}
        wider |= {pa.uint64(): pa.decimal128(20), pa.null(): pa.string()}
        schema = pa.schema({field.name: wider.get(field.type, field.type) for field in table.schema})
        deltalake.write_deltalake(self.folder, table.cast(schema), mode="append", partition_by=["part"])

    def compact(self):
        deltalake.DeltaTable(self.folder).optimize.compact()

    def empty(self):
        deltalake.DeltaTable(self.folder).delete()

    def read(self):
        return {row["id"]: [row] for row in read_delta(self.folder)}


class PostgresSource:
    format = "postgres"

    def __init__(self, database, table, columns):
        self.database, self.table = database, table
        self.address = f"db://pg/{table}"
        database.create(table, {name: kind.sql for name, kind in columns.items()})

    def add(self, rows):
        records = f"jsonb_populate_recordset(NULL::{self.table}, $rows${to_json(rows)}$rows$)"
        self.database.ask(f"INSERT INTO {self.table} SELECT * FROM {records}")

    def compact(self):
        self.database.ask(f"VACUUM FULL {self.table}")

    def empty(self):
        self.database.ask(f"TRUNCATE {self.table}")

    def read(self):
        return {self.table: self.database.read(self.table)}


class FileDestination:
    """Each destination's `read` returns None if it does not exist."""

    def __init__(self, folder, extension):
        self.path, self.format = folder / f"out.{extension}", extension
        self.address, self.fields = str(self.path), {}

    def read(self):
        return read_file(self.path) if self.path.exists() else None


class FolderDestination:
    def __init__(self, folder, extension, is_partitioned):
        self.folder, self.format = folder, extension
        self.address = f"{folder}/dt={{date}}/" if is_partitioned else f"{folder}/"
        self.fields = {"format": extension}

    def read(self):
        files = sorted([*self.folder.glob("[!_.]*.*"), *self.folder.glob("dt=*/[!_.]*")])
        rows = []
        for path in files:
            partition = {"dt": path.parent.name.removeprefix("dt=")} if path.parent != self.folder else {}
            rows += [row | partition for row in read_file(path)]
        return rows if files else None

    def bad_rows(self):
        """The text of all that jobs have stored."""
        files = [*self.folder.glob("_bad_rows/*.ndjson"), *self.folder.glob("dt=*/_bad_rows/*.ndjson")]
        return "".join(path.read_text() for path in files)


class DeltaDestination(FolderDestination):
    def __init__(self, folder, is_partitioned):
        super().__init__(folder, "delta", is_partitioned)
        if is_partitioned:
            self.fields["partitionBy"] = ["dt"]

    def read(self):
        return read_delta(self.folder) if any(self.folder.glob("_delta_log/*.json")) else None


class PostgresDestination:
    format = "postgres"

    def __init__(self, database, table, is_partitioned):
        self.database, self.table = database, table
        self.address = f"db://pg/{table}/dt={{date}}" if is_partitioned else f"db://pg/{table}"
        self.fields = {}

    def read(self):
        return self.database.read(self.table)

    def bad_rows(self):
        return to_json(self.database.read(f"{self.table}_bad_rows"))
