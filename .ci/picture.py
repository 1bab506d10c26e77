"""Records the web console while one of three loaded nodes is killed and restarted.

picture.sh runs this script with the binary, the first port, a temporary directory and the output file.
"""

import base64
import contextlib
import io
import json
import subprocess
import sys
import time
import urllib.request

from PIL import Image

REQUESTS_PER_SECOND = 2000
# The console refreshes every two seconds. The animation plays at twice the real speed.
FRAME_SECONDS = 2
FRAME_DISPLAY_MS = 1000
TIMEOUT_SECONDS = 60
MAX_BYTES = 1_000_000
# Just wide enough for two columns, so that GitHub does not scale the picture down.
VIEWPORT = {"width": 1060, "height": 1000, "deviceScaleFactor": 1, "mobile": False}

# Adds a caption above the health banner, and keeps the cards from moving when the banner grows.
PREPARE_PAGE = """
const health = document.getElementById("health");
health.style.cssText = "display: grid; min-height: 7.75rem";
health.before(Object.assign(document.createElement("h1"), { id: "caption" }));
document.getElementById("ring-key").parentNode.style.display = "none";
document.getElementById("ring-selection").style.visibility = "hidden";
"""

# Sets the caption, and returns the area from there to the bottom of the ring.
PREPARE_FRAME = """
const caption = document.getElementById("caption");
caption.textContent = arguments[0];
const { left, top, width } = caption.getBoundingClientRect();
const { bottom } = document.querySelector("svg.ring").getBoundingClientRect();
return { x: left - 12, y: top - 10, width: width + 24, height: bottom - top + 32, scale: 1 };
"""


def wait_for(what, attempt):
    """Returns the first true result of `attempt`. A failed connection counts as false."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if result := attempt():
                return result
        time.sleep(0.2)
    sys.exit(f"timed out waiting until {what}")


def start_process(cleanup, *command):
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


class Console:
    """The overview page in headless Chromium, and the frames that have been taken of it."""

    def __init__(self, cleanup, driver_port, url):
        start_process(cleanup, "chromedriver", f"--port={driver_port}")
        self.frames = []
        self.session = f"http://127.0.0.1:{driver_port}/session"
        options = {"args": ["--headless", "--no-sandbox", "--disable-dev-shm-usage", "--disable-lcd-text"]}
        request = {"capabilities": {"alwaysMatch": {"goog:chromeOptions": options}}}
        self.session += "/" + wait_for("Chromium starts", lambda: self.send("", request))["sessionId"]
        cleanup.callback(self.send, "", {}, "DELETE")
        self.send_devtools("Emulation.setDeviceMetricsOverride", VIEWPORT)
        self.send("/url", {"url": url})
        wait_for("the cluster is healthy", self.is_healed)
        self.run_script(PREPARE_PAGE)

    def send(self, path, body, method="POST"):
        request = urllib.request.Request(self.session + path, json.dumps(body).encode(), method=method)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
            return json.load(response)["value"]

    def send_devtools(self, name, parameters):
        return self.send("/goog/cdp/execute", {"cmd": name, "params": parameters})

    def run_script(self, script, *arguments):
        return self.send("/execute/sync", {"script": script, "args": arguments})

    def read_text(self, element_id):
        return self.run_script("return document.getElementById(arguments[0])?.innerText ?? ''", element_id)

    def is_healed(self):
        return self.read_text("health").startswith("Healthy") and self.read_text("hint-count") == "0"

    def record(self, caption, frame_count=1):
        for _ in range(frame_count):
            time.sleep(FRAME_SECONDS - time.monotonic() % FRAME_SECONDS)
            clip = self.run_script(PREPARE_FRAME, caption)
            screenshot = self.send_devtools("Page.captureScreenshot", {"clip": clip})
            self.frames.append(Image.open(io.BytesIO(base64.b64decode(screenshot["data"]))).convert("RGB"))


def record_failure(cleanup, binary, port, directory):
    """Returns the frames of a loop. It starts while the node is down, for viewers that show only one."""
    clients = [f"127.0.0.1:{port + 10 * index}" for index in range(3)]
    peers = [f"127.0.0.1:{port + 10 * index + 1}" for index in range(3)]

    def start_node(index):
        name = f"n{index + 1}"
        return start_process(
            cleanup, binary, "serve", f"--name={name}", f"--data-dir={directory}/{name}",
            f"--listen={clients[index]}", f"--peer-listen={peers[index]}",
            f"--seeds={','.join(peers)}", "--expected-nodes=3",
        )

    def is_cluster_up():
        status = subprocess.run([binary, "status", f"--node={clients[0]}"], capture_output=True)
        return status.stdout.startswith(b"OK: all 3 nodes are up")

    nodes = [start_node(index) for index in range(3)]
    wait_for("all nodes are up", is_cluster_up)
    console = Console(cleanup, port + 30, f"http://{clients[0]}/ui")
    load = start_process(
        cleanup, binary, "bench", f"--node={','.join(clients)}", "--keyspace=default",
        f"--rate={REQUESTS_PER_SECOND}", "--keys=10000", "--duration=10m",
    )
    # The console averages the request rate over several seconds.
    time.sleep(15)

    console.record("Three nodes serve reads and writes", 2)
    nodes[2].kill()
    console.record("n3 is killed with SIGKILL, and the others keep serving", 6)
    first = len(console.frames) - 1
    start_node(2)

    def record_until_healed():
        console.record("n3 restarts and catches up")
        return console.is_healed()

    wait_for("the ring has healed", record_until_healed)
    console.record("All replicas are in sync again", 3)
    if load.poll() is not None:
        sys.exit("the load ended early")
    return console.frames[first:] + console.frames[:first]


def encode_gif(frames):
    """Encodes all frames with one palette, so that only the pixels that change are stored."""
    width, height = frames[0].size
    sheet = Image.new("RGB", (width, height * len(frames)))
    for index, frame in enumerate(frames):
        sheet.paste(frame, (0, height * index))
    sheet = sheet.quantize(255, Image.Quantize.MEDIANCUT, dither=Image.Dither.NONE)
    first, *rest = [sheet.crop((0, top, width, top + height)) for top in range(0, sheet.height, height)]
    gif = io.BytesIO()
    first.save(gif, "GIF", save_all=True, append_images=rest, duration=FRAME_DISPLAY_MS, loop=0, optimize=True)
    return gif.getvalue()


def main(binary, port, directory, output):
    with contextlib.ExitStack() as cleanup:
        frames = record_failure(cleanup, binary, int(port), directory)
    gif = encode_gif(frames)
    with open(output, "wb") as file:
        file.write(gif)
    print(f"wrote {output}: {len(frames)} frames, {len(gif)} bytes")
    if len(gif) > MAX_BYTES:
        sys.exit(f"the picture must not exceed {MAX_BYTES} bytes")


if __name__ == "__main__":
    main(*sys.argv[1:])
