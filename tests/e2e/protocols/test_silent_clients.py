"""Clients that never read, stop halfway, or whose machine is gone: what they hold is bounded, given up in time, and felt by nobody else."""

import ctypes
import json
import socket as sockets
import struct
import threading
import unittest

from tritonclient.grpc import service_pb2

import http2_frames as h2
import onnx_file
from node import Node, eventually

MIB = 1024 * 1024
CLIENT_TIMEOUT_SECONDS = 6
# With a longer wait, the default client timeout of 90 seconds would also pass.
GIVE_UP_SECONDS = 30
ROOM_BYTES = 128 * MIB
# Of linux/filter.h: a program that keeps nothing of what comes.
SO_ATTACH_FILTER = 26
BPF_RETURN = 6


def setUpModule():
    global node
    node = Node("--client-timeout", f"{CLIENT_TIMEOUT_SECONDS}s", "--max-request-bytes-in-flight", str(ROOM_BYTES))
    unittest.addModuleCleanup(node.stop)
    # Nothing is refused for want of a place in the queue: only unread answers count here.
    node.serve("zeros", "v1", onnx_file.zeros(), "--max-queue", "5000")


def request(answer_bytes, model="zeros"):
    request = service_pb2.ModelInferRequest(model_name=model)
    request.inputs.add(name="count", datatype="INT64", shape=[1])
    request.raw_input_contents.append(struct.pack("<q", answer_bytes // 4))
    return h2.grpc_message(request.SerializeToString())


def ask(connection, streams, answer_bytes=MIB):
    """Asks once on each of so many streams, and reads nothing."""
    frames = b""
    for number in range(streams):
        stream = 2 * number + 1
        frames += h2.frame(h2.HEADERS, h2.END_HEADERS, stream, h2.grpc_headers())
        frames += h2.frame(h2.DATA, h2.END_STREAM, stream, request(answer_bytes))
    connection.send(frames)


def infer(count):
    """Status and answer of another client."""
    return node.infer("zeros", {"inputs": [{"name": "count", "datatype": "INT64", "shape": [1], "data": [count]}]})


def unsent_bytes():
    return node.metric("starling_unsent_answer_bytes")


class NeverReading(unittest.TestCase):
    def open(self):
        connection = node.connect("grpc")
        self.addCleanup(connection.close)
        connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, 4096)
        return h2.Connection(connection)

    def test_a_thousand_unread_answers_of_a_mebibyte_leave_memory_and_room_for_others(self):
        before_bytes = node.resident_bytes()
        ask(self.open(), streams=1000)
        eventually("answers to be refused", lambda: node.metric("starling_unsent_answers_refused_total") > 0)
        # A quarter of the room is all that one connection gets.
        self.assertLessEqual(unsent_bytes(), ROOM_BYTES / 4)
        self.assertGreater(unsent_bytes(), ROOM_BYTES / 8)
        status, answer = infer(MIB // 8)
        self.assertEqual((status, answer["outputs"][0]["shape"]), (200, [MIB // 8]))
        grown = node.resident_bytes() - before_bytes
        self.assertLess(grown, ROOM_BYTES + 128 * MIB, f"grew by {grown / MIB:.0f} MiB")
        # The node first computes all thousand answers, which takes as long as the machine makes it.
        refused = lambda: node.metric("starling_unsent_answers_refused_total")
        while unsent_bytes() > 0:
            so_far = refused()
            eventually("progress, or what they held to be given back", lambda: refused() > so_far or unsent_bytes() == 0, GIVE_UP_SECONDS)

    def test_unread_answers_over_rest_are_bounded_as_well(self):
        before_bytes = node.resident_bytes()
        refused_before = node.metric("starling_unsent_answers_refused_total")
        tensor = {"name": "count", "datatype": "INT64", "shape": [1], "data": [4 * MIB]}
        wanted = {"inputs": [tensor], "parameters": {"binary_data_output": True}}
        body = json.dumps(wanted).encode()
        head = b"POST /v2/models/zeros/infer HTTP/1.1\r\nHost: test\r\nContent-Length: %d\r\n\r\n" % len(body)
        # Of each answer the kernel takes some megabytes.
        for _ in range(40):
            connection = node.connect("rest")
            self.addCleanup(connection.close)
            connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, 4096)
            connection.sendall(head + body)
        eventually("answers to be refused", lambda: node.metric("starling_unsent_answers_refused_total") > refused_before)
        self.assertLessEqual(unsent_bytes(), ROOM_BYTES)
        grown = node.resident_bytes() - before_bytes
        self.assertLess(grown, ROOM_BYTES + 128 * MIB, f"grew by {grown / MIB:.0f} MiB")
        eventually("what they held to be given back", lambda: unsent_bytes() == 0, GIVE_UP_SECONDS)

    def test_many_such_clients_are_given_up_so_that_others_have_room_again(self):
        for _ in range(8):
            ask(self.open(), streams=100)
        eventually("the room to be taken", lambda: unsent_bytes() > ROOM_BYTES / 2)
        status, answer = infer(4)
        self.assertEqual((status, answer["outputs"][0]["data"]), (200, [0.0] * 4), "small answers always pass")
        eventually("room for a large answer", lambda: infer(MIB)[0] == 200, GIVE_UP_SECONDS)

    def test_a_client_that_answers_probes_and_takes_nothing_is_given_up_as_well(self):
        connection = self.open()
        ask(connection, streams=1)
        seen = []

        def read_until_closed():
            # Up to the first 64 KiB, and no window for more.
            while (frame := connection.receive()) is not None:
                kind, flags, _, payload = frame
                seen.append(kind)
                if kind == h2.PING and not flags & h2.ACK:
                    connection.send(h2.frame(h2.PING, h2.ACK, 0, payload))

        reading = threading.Thread(target=read_until_closed, daemon=True)
        reading.start()
        reading.join(timeout=GIVE_UP_SECONDS)
        self.assertFalse(reading.is_alive(), "the connection is still open")
        self.assertIn(h2.PING, seen)
        given_up = 'starling_connections_given_up_total{port="grpc",reason="nothing_taken"}'
        self.assertGreaterEqual(node.metric(given_up), 1)


    def test_the_requests_of_a_stream_end_although_its_client_reads_nothing(self):
        # One after the other, so that the first answer is handed out long before the last.
        node.serve("one_by_one", "v1", onnx_file.zeros(), "--mode", "dedicated", "--no-batching")
        counted = lambda name: node.metric(f'{name}{{model="one_by_one",version="1"}}')
        # No more than the first byte of an answer may be sent.
        frames = h2.frame(h2.SETTINGS, 0, 0, struct.pack(">HI", h2.INITIAL_WINDOW_SIZE, 1))
        frames += h2.frame(h2.HEADERS, h2.END_HEADERS, 1, h2.grpc_headers("ModelStreamInfer"))
        for _ in range(8):
            frames += h2.frame(h2.DATA, 0, 1, request(answer_bytes=100_000, model="one_by_one"))
        self.open().send(frames)
        eventually("all to be answered", lambda: counted("nv_inference_request_success") == 8)
        eventually("none to be in flight", lambda: counted("starling_inference_in_flight") == 0)
        eventually("what waits to be counted", lambda: unsent_bytes() >= 8 * 100_000)


class StoppingHalfway(unittest.TestCase):
    def test_uploads_that_stop_halfway_leave_memory_and_room_for_others(self):
        before_bytes = node.resident_bytes()
        connection = node.connect("grpc")
        self.addCleanup(connection.close)
        uploads = h2.Uploads(h2.Connection(connection))
        uploads.send(streams=60, message_bytes=60 * MIB, sent_bytes=15 * MIB)
        # Three quarters of the room are for those who are still sending.
        self.assertEqual(60 - len(uploads.refused), ROOM_BYTES * 3 // 4 // (15 * MIB))
        refused = node.metric('starling_inference_turned_away_total{model="",reason="memory",version=""}')
        self.assertGreaterEqual(refused, len(uploads.refused))
        grown = node.resident_bytes() - before_bytes
        self.assertLess(grown, ROOM_BYTES + 128 * MIB, f"grew by {grown / MIB:.0f} MiB")
        status, answer = infer(MIB // 8)
        self.assertEqual((status, answer["outputs"][0]["shape"]), (200, [MIB // 8]))


class Vanished(unittest.TestCase):
    """No farewell and no answer to any probe, as when a cable is pulled."""

    def assertGivenUp(self, port, connection):
        eventually("the connection to be seen", lambda: node.metric(f'starling_connections{{port="{port}"}}') == 1)
        nothing = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
        program = struct.pack("HP", 1, ctypes.addressof(nothing))
        connection.setsockopt(sockets.SOL_SOCKET, SO_ATTACH_FILTER, program)
        # Asked over the port of the metrics, so that nobody else is connected here.
        eventually("the connection to be given up", lambda: node.metric(f'starling_connections{{port="{port}"}}') == 0, GIVE_UP_SECONDS)

    def open(self, port):
        connection = node.connect(port)
        self.addCleanup(connection.close)
        return connection

    def setUp(self):
        for port in ("grpc", "rest"):
            gone = lambda: not node.metric(f'starling_connections{{port="{port}"}}')
            eventually(f"no connection to {port}", gone)

    def test_an_idle_grpc_client_that_vanishes_is_given_up(self):
        connection = self.open("grpc")
        h2.Connection(connection)
        self.assertGivenUp("grpc", connection)

    def test_an_idle_rest_client_that_vanishes_is_given_up(self):
        connection = self.open("rest")
        connection.sendall(b"GET /v2/health/live HTTP/1.1\r\nHost: test\r\n\r\n")
        self.assertTrue(connection.recv(4096).startswith(b"HTTP/1.1 200"))
        self.assertGivenUp("rest", connection)

    def test_a_client_that_vanishes_in_the_middle_of_an_answer_is_given_up(self):
        connection = self.open("grpc")
        connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, 4096)
        ask(h2.Connection(connection), streams=10)
        self.assertGivenUp("grpc", connection)
        # The gauge also counts the previous page of metrics, until the node has noticed that it was sent.
        eventually("what it held to be given back", lambda: unsent_bytes() == 0)


if __name__ == "__main__":
    unittest.main()
