"""Builds Java programs against a stub that is generated from `proto/`, with Debian's JDK and grpc-java."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.framework.processes.programs import program
from tests.framework.sources import TOP

JARS = Path("/usr/share/java")
LIBRARIES = (
    *(f"grpc-{name}" for name in ("api", "context", "core", "netty", "protobuf", "protobuf-lite", "stub")),
    *(f"netty-{name}" for name in ("buffer", "codec", "codec-http", "codec-http2", "common", "handler", "resolver")),
    *("netty-transport", "geronimo-annotation-1.3-spec", "gson", "guava", "perfmark-api", "protobuf"),
)


def build_java_program(source: Path, directory: Path) -> list[str]:
    """Compiles `source` and the stub into `directory`, and returns the command that runs the program.
    Skips the test if the JDK or grpc-java is not installed.
    """
    java, javac, protoc, plugin = map(program, ("java", "javac", "protoc", "grpc_java_plugin"))
    jars = [JARS / f"{name}.jar" for name in LIBRARIES]
    if missing := [jar.name for jar in jars if not jar.exists()]:
        pytest.skip(f"no {missing[0]}: xargs sudo apt install -y < requirements/debian.txt")
    stub, protos = directory / "stub", TOP / "proto"
    stub.mkdir()
    outputs = (f"--plugin=protoc-gen-grpc={plugin}", f"--java_out={stub}", f"--grpc_out={stub}")
    subprocess.run([protoc, f"-I{protos}", *outputs, *protos.glob("raftcache/v1/*.proto")], check=True)
    class_path = os.pathsep.join(map(str, [directory, *jars]))
    subprocess.run([javac, "-cp", class_path, "-d", directory, source, *stub.rglob("*.java")], check=True)
    return [java, "-cp", class_path, source.stem]
