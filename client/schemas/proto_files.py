"""Compiles a registry's Protobuf schemas. Karapace cannot do that itself for one that imports another."""

import base64
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

_IMPORT = re.compile(r"""\bimport\s+(?:public\s+|weak\s+)?["']([^"'\n]+)["']""")
_GOOGLE_FILE = re.compile(r"google/(?:protobuf|type|api|rpc)(?:/[a-z_]+)+\.proto")


def file_descriptor(name: str, sources: Mapping[str, str]) -> Any:
    """Return a file in a pool of its own. A source is text, or in base64 as Python's serializer registers it."""
    pool, files, seen = descriptor_pool.DescriptorPool(), FileDescriptorSet(), set[str]()

    def add(name: str) -> None:
        if name in seen:
            return
        seen.add(name)
        if (source := sources.get(name)) is None:  # a registry knows Google's and Confluent's types without a reference
            if _GOOGLE_FILE.fullmatch(name):  # confluent-kafka has imported only some
                with suppress(ImportError):
                    import_module(f"{name.removesuffix('.proto').replace('/', '.')}_pb2")
            file = FileDescriptorProto.FromString(descriptor_pool.Default().FindFileByName(name).serialized_pb)
        elif re.fullmatch(r"[\w+/=]+", source):
            file = FileDescriptorProto.FromString(base64.b64decode(source))
        else:
            for imported in _IMPORT.findall(source):
                with suppress(KeyError):  # protoc reports it, unless it is in a comment
                    add(imported)
            file = _compiled(source, files)
        for imported in file.dependency:
            add(imported)
        file.name = name
        pool.Add(file)
        files.file.append(file)

    add(name)
    return pool.FindFileByName(name)


def _compiled(source: str, imports: FileDescriptorSet) -> FileDescriptorProto:
    """No name from the registry becomes a path."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "source").write_bytes(source.encode())
        Path(folder, "imports").write_bytes(imports.SerializeToString())
        command = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--descriptor_set_in=imports", "-oout", "source"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ValueError(f"protoc refuses it: {done.stderr.strip():.200}")
        return FileDescriptorSet.FromString(Path(folder, "out").read_bytes()).file[0]
