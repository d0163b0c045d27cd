// A judged job's rewards and advantages beside those of its export, on a server's page and on a client's.

import { FACTS, browser, ensure, eventually, loaded, looks, run, show } from "./browser.mjs";

const { links, model, job, steps, exported } = FACTS;

const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;
/** Pages show three digits. */
const near = (seen, expected) => ensure(Math.abs(Number(seen) - expected) <= 0.006 * Math.abs(expected) + 1e-4, seen, expected);
const groupOf = (step, task) => exported.filter((row) => row.step === step && row.task_id === task);

/** GRPO's advantage of an episode. */
function advantage({ step, task_id, reward }) {
  const rewards = groupOf(step, task_id).map((row) => row.reward);
  const squares = rewards.reduce((sum, other) => sum + (other - mean(rewards)) ** 2, 0);
  return (reward - mean(rewards)) / (Math.sqrt(squares / (rewards.length - 1)) + 1e-4);
}

const chromium = await browser();
for (const [node, link] of Object.entries(links)) {
  const { page, faults, context } = await chromium.open({ link });
  await page.goto(link);
  await page.locator("h1").waitFor();
  /** Opens a group by its first episode, and gives each column's title, facts and row of the export. */
  const columns = async (group) => {
    await show(page, `group/${group[0].rollout}`);
    await page.getByText(`${group.length} episodes of task`).waitFor();
    const all = await page
      .locator("article")
      .evaluateAll((all) => all.map((it) => [it.querySelector("a").hash, it.children[0].textContent, it.children[1].textContent]));
    return all.map(([hash, title, facts]) => ({ title, facts, row: group.find((row) => hash.endsWith(row.rollout)) }));
  };
  const rows = () =>
    page.locator("tbody tr[aria-rowindex]").evaluateAll((all) =>
      all.map((row) => ({ use: row.cells[0].textContent, task: row.querySelector("a").textContent, mean: row.cells[3].textContent })),
    );
  await run({
    async [`${node}: each episode has its advantage, wherever its group is stored`]() {
      for (const step of [1, steps]) {
        for (const { facts, row } of await columns(groupOf(step, "mixed"))) near(facts.match(/^advantage (\S+),/)?.[1], advantage(row));
      }
      await looks(page, `judged-group-${node}`);
      await show(page, `episode/${groupOf(1, "perfect")[0].rollout}`);
      await page.getByText("all rewards of its group were equal").waitFor();
    },
    async [`${node}: the list, a group and an episode have the rewards of the export`]() {
      await show(page, `episodes/${job}`);
      await eventually(async () => ensure((await rows()).length === exported.length / 4 + 1, await rows()));
      for (const { use, task, mean: seen } of await rows()) {
        if (use.startsWith("evaluation")) ensure(seen === "not measured", seen);
        else near(seen, mean(groupOf(Number(use.split(" ")[1]), task).map((row) => row.reward)));
      }
      for (const task of ["mixed", "limited"]) {
        const all = await columns(groupOf(2, task));
        for (const { title, row } of all) near(title.replace("Reward ", ""), row.reward);
        await show(page, `episode/${all[0].row.rollout}`);
        near((await page.locator("h1").innerText()).match(/ended with reward (\S+)\.$/)?.[1], all[0].row.reward);
      }
    },
    async [`${node}: the lowest and the highest reward are those of the set`]() {
      await show(page, `episodes/${job}`);
      await page.getByText("(rows: -1 to -0.25)").waitFor();
      const kinds = { "all at the lowest": ["failed"], "all at the highest": ["perfect"], "all equal": ["failed", "limited", "middling", "perfect"] };
      for (const [kind, tasks] of Object.entries(kinds)) {
        await page.getByRole("combobox", { name: "Rewards" }).selectOption(kind);
        const expected = tasks.flatMap((task) => Array(steps).fill(task)).join();
        await eventually(async () => ensure((await rows()).map((row) => row.task).sort().join() === expected, kind, await rows()));
      }
      await looks(page, `judged-episodes-${node}`);
    },
    async [`${node}: pointing at a step of the chart gives that step's reward`]() {
      await show(page, `job/${model}/${job}`);
      const chart = page.getByRole("img", { name: new RegExp(`^Reward in training, ${steps} points`) });
      const area = chart.locator(".u-over");
      const { width } = await area.boundingBox();
      for (let step = 1; step <= steps; step++) {
        await area.hover({ position: { x: 2 + ((width - 4) * (step - 1)) / (steps - 1), y: 20 } });
        await eventually(async () => {
          const [at, ...values] = await chart.locator(".u-value").allTextContents();
          ensure(at === String(step), at, step);
          near(values.at(-1).split(" ")[0], mean(exported.filter((row) => row.step === step).map((row) => row.reward)));
        });
      }
      await looks(page, `judged-job-${node}`);
    },
    async [`${node}: the address of an unknown job shows no other job`]() {
      await show(page, `episodes/${"ab".repeat(16)}`);
      await page.getByText("The episodes of job abababab are not known here.").waitFor();
    },
    async [`${node}: a zoom outlasts new data, and a filter the way to a group and back`]() {
      await show(page, `job/${model}/${job}`);
      const chart = page.getByRole("img", { name: new RegExp(`^Reward in training, ${steps} points`) });
      const area = chart.locator(".u-over");
      const { width } = await area.boundingBox();
      await area.hover({ position: { x: 0.3 * width, y: 20 } });
      await page.mouse.down();
      await area.hover({ position: { x: 0.7 * width, y: 20 } });
      await page.mouse.up();
      // This makes the page ask for its data again.
      await page.evaluate(() => document.dispatchEvent(new Event("visibilitychange")));
      await page.waitForResponse(/watch$/);
      await loaded(page);
      await area.hover({ position: { x: 2, y: 20 } });
      await eventually(async () => ensure((await chart.locator(".u-value").first().textContent()) === "2"));

      await show(page, `episodes/${job}`);
      await page.getByLabel("Step", { exact: true }).fill("2");
      await page.getByText("Found 5 groups").waitFor();
      await page.getByRole("link", { name: "mixed" }).click();
      await page.locator("article").first().waitFor();
      await page.goBack();
      await page.getByText("Found 5 groups").waitFor();
      ensure((await page.getByLabel("Step", { exact: true }).inputValue()) === "2");
    },
    async [`${node}: no page has reported an error`]() {
      ensure(!faults.length, faults);
    },
  });
  await context.close();
}
await chromium.close();
