"""Builds message classes from the servers' reflection service, so that no code is generated."""

import dataclasses
import threading

from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message import Message
from grpc_reflection.v1alpha import reflection_pb2

REFLECTION = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"


@dataclasses.dataclass(frozen=True)
class Method:
    """A method that takes one request."""

    path: str
    request: type[Message]
    response: type[Message]
    is_streaming: bool

    def encode(self, fields):
        """Encodes a request from a dict, whose values can be messages. None means absent."""
        request = self.request()
        for name, value in fields.items():
            if isinstance(value, Message):
                getattr(request, name).CopyFrom(value)
            elif value is not None:
                json_format.ParseDict({name: value}, request)
        return request.SerializeToString()


class Schema:
    """The services that a client has used. Thread-safe."""

    def __init__(self, connection):
        self._connection = connection
        self._lock = threading.Lock()
        self._pool = descriptor_pool.DescriptorPool()
        self._files = set()
        self._services = {}

    def service(self, name, timeout) -> ServiceDescriptor:
        if service := self._services.get(name):
            return service
        request = reflection_pb2.ServerReflectionRequest(file_containing_symbol=name)
        [encoded] = self._connection.call(REFLECTION, request.SerializeToString(), timeout)
        response = reflection_pb2.ServerReflectionResponse.FromString(encoded)
        if response.HasField("error_response"):
            raise LookupError(f"the cluster has no service {name}, or this user may not see it")
        encoded_files = response.file_descriptor_response.file_descriptor_proto
        files = [descriptor_pb2.FileDescriptorProto.FromString(file) for file in encoded_files]
        with self._lock:
            self._add(files[0].name, {file.name: file for file in files})
            return self._services.setdefault(name, self._pool.FindServiceByName(name))

    def method(self, service_name, name, timeout) -> Method:
        methods = self.service(service_name, timeout).methods_by_name
        if name not in methods or methods[name].client_streaming:
            available = [method.name for method in methods.values() if not method.client_streaming]
            raise LookupError(f"cannot call {service_name}/{name}; available: {available}")
        return Method(
            f"/{service_name}/{name}",
            message_factory.GetMessageClass(methods[name].input_type),
            message_factory.GetMessageClass(methods[name].output_type),
            methods[name].server_streaming,
        )

    def _add(self, name, files):
        if name not in self._files:
            for dependency in files[name].dependency:
                self._add(dependency, files)
            self._pool.Add(files[name])
            self._files.add(name)
