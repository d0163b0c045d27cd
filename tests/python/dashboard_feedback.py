"""The dashboard of a job on rated calls. `tests/tests/dashboard.rs` runs this script, and provides the browser."""

from dashboard_episodes import in_browser
from feedback import HELDOUT, SMALL, Level
from harness import until
from local_pool import Pool
from rating_app import App, served, train


def main() -> None:
    with Pool() as pool:
        node = pool.server()
        job, app = train(pool, node, **SMALL, heldout=HELDOUT, reward=Level(), evaluate={"every": 1, "greedy": 4}), App(node)
        app.until_recorded()
        for reward, call in enumerate([app.ask("12+34")["id"] for _ in range(4)], 1):
            app.rate(call, reward)
        until(lambda: len((model := served(node))["versions"]) == 2 and model["calls"]["trained"] == 4)
        in_browser("feedback.mjs", link=node.command("dashboard")["link"], model=job.model, job=job.id)
        job.stop()
        job.thread.join()


if __name__ == "__main__":
    main()
