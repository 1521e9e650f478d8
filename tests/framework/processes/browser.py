"""A real Chromium, driven by W3C WebDriver."""

import base64
import http.client
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port
from tests.framework.processes.programs import program

FLAGS = [
    "--headless",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
    "--hide-scrollbars",
    # There is no network, and names in .test lead to this machine.
    "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    *(["--no-sandbox"] if os.geteuid() == 0 else []),
]
PICTURES = Path(__file__).parents[3] / "build" / "screenshots"


class Browser:
    """One tab of a headless Chromium."""

    def __init__(self, port: int, profile: Path) -> None:
        self._port = port
        self._path = "/session"
        options = {"binary": program("chromium"), "args": [*FLAGS, f"--user-data-dir={profile}"]}
        self._path += "/" + self._post("", capabilities={"alwaysMatch": {"goog:chromeOptions": options}})["sessionId"]

    def open(self, url: str, *, width: int = 1360, height: int = 900, scheme: str = "light") -> None:
        self._post("/url", url="about:blank")
        self.errors()
        self._devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )
        self._devtools("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        self._post("/url", url=url)

    def run(self, script: str, *arguments: object) -> Any:
        return self._post("/execute/sync", script=script, args=arguments)

    def texts(self, selector: str) -> list[str]:
        return self.run("return [...document.querySelectorAll(arguments[0])].map(each => each.textContent)", selector)

    def wait_for(self, selector: str, text: str) -> None:
        wait_until(lambda: any(text in each for each in self.texts(selector)), f"{text!r} in {selector}")

    def click(self, selector: str) -> None:
        self.run("document.querySelector(arguments[0]).click()", selector)

    def errors(self) -> list[str]:
        """Returns the exceptions, failed requests and policy violations of the page since the last call."""
        return [each["message"] for each in self._post("/se/log", type="browser") if each["level"] == "SEVERE"]

    def photograph(self, name: str) -> None:
        """Saves the whole page in `PICTURES`, for a person to look at."""
        picture = self._devtools("Page.captureScreenshot", captureBeyondViewport=True)
        PICTURES.mkdir(parents=True, exist_ok=True)
        (PICTURES / f"{name}.png").write_bytes(base64.b64decode(picture["data"]))

    def _devtools(self, command: str, **parameters: object) -> Any:
        return self._post("/goog/cdp/execute", cmd=command, params=parameters)

    def _post(self, path: str, **body: object) -> Any:
        with closing(http.client.HTTPConnection("127.0.0.1", self._port)) as connection:
            connection.request("POST", self._path + path, json.dumps(body))
            response = connection.getresponse()
            value = json.load(response)["value"]
        assert 200 == response.status, value
        return value


@contextmanager
def chromium(directory: Path) -> Iterator[Browser]:
    """Starts chromedriver and yields a `Browser`. All their processes are killed at the end."""
    port, log = free_port(), directory / "driver.log"
    command = [program("chromedriver"), f"--port={port}"]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, start_new_session=True) as driver:
        try:
            wait_until(lambda: "started successfully" in log.read_text(), "chromedriver to listen")
            yield Browser(port, directory / "profile")
        finally:
            os.killpg(driver.pid, signal.SIGKILL)
