"""The dashboard of a laptop on its battery, and links that have expired. `tests/tests/dashboard.rs` provides the browser."""

import json
import os
import time

from dashboard_episodes import in_browser
from local_pool import Pool


def main() -> None:
    with Pool() as pool:
        sensors = pool.root / "sensors.json"
        sensors.write_text('{"is_on_battery": true, "quiet_time_s": 0}')
        os.environ["STARLING_TEST_SENSORS"] = str(sensors)
        server = pool.server("--on-battery=pause")
        expired, expiring = (server.command("dashboard", "--read-only")["link"] for _ in range(2))
        server.stop()
        # The node keeps its links in this file, under the hashes of their codes.
        file = server.data / "dashboard.json"
        access = json.loads(file.read_text())
        older, newer = sorted(access["links"].values(), key=lambda link: link["ends"])
        older["ends"], newer["ends"] = 1, round(1000 * (time.time() + 20))
        file.write_text(json.dumps(access))
        server.start()
        page = f"{server.control_api()['http']}/dashboard"
        expired, expiring = (page + link[link.index("#") :] for link in (expired, expiring))
        in_browser("machine.mjs", link=server.command("dashboard")["link"], expired=expired, expiring=expiring, sensors=str(sensors))


if __name__ == "__main__":
    main()
