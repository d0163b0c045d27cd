// A job of three steps that takes three more after another job has trained its model, and is then evaluated and forked.

import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { FACTS, barriers, browser, ensure, eventually, loaded, looks, run, show } from "./browser.mjs";

const { link, reader, data, model, first, other, resume } = FACTS;
const TRAINED_WITHIN_MS = 60_000;

const starling = async (...words) => JSON.parse((await promisify(execFile)("starling", ["--data", data, "--json", ...words])).stdout);
const texts = async (locator) => (await locator.allInnerTexts()).map((text) => text.replace(/\s+/g, " ").trim());
const same = (seen, expected) => ensure(JSON.stringify(seen) === JSON.stringify(expected), seen, expected);

const chromium = await browser();
const { page, faults } = await chromium.open();
await page.goto(link);
await page.locator("h1").waitFor();

const curves = (page, expected) =>
  eventually(async () => {
    const said = await page.getByRole("img", { name: /^Reward in training/ }).getAttribute("aria-label");
    ensure(said.includes(expected), said, expected);
  }, TRAINED_WITHIN_MS);
const fact = (name) => page.locator(".facts div", { has: page.getByText(name, { exact: true }) }).first().locator("dd");
const groups = (page) => page.locator("tbody tr[aria-rowindex]");

await run({
  async "an open page follows the resume with its curve, scores and settings"() {
    await show(page, `job/${model}/${first}`);
    await curves(page, "3 points: rows 0.25 to 0.25");
    same(await fact("Group size").innerText(), "4");
    same((await starling("job", "submit", resume)).job, first);
    // The ends are the means of five steps, of which three have one of the rewards 0.25 and 0.75, and two the other.
    await curves(page, "6 points: rows 0.45 to 0.55");
    await page.getByText("first: finished after 6 steps.").waitFor();
    const when = await texts(page.getByRole("table", { name: "Reward on held-out tasks" }).getByRole("rowheader"));
    same(when.map((text) => text.replace(" (best)", "")), ["at the start", ...[2, 3, 4, 6].map((step) => `after step ${step}`)]);
    await eventually(async () => same(await fact("Group size").innerText(), "2"));
    ensure((await fact("Step 6").innerText()).includes("last"));
  },
  async "the episodes of both submissions have the job's steps and their own tasks"() {
    await show(page, `episodes/${first}`);
    await eventually(async () => {
      const rows = await groups(page).evaluateAll((all) =>
        all.map((row) => [row.cells[0].textContent, row.querySelector(".preview").textContent, row.cells[2].textContent.length]),
      );
      const steps = [6, 5, 4, 3, 2, 1].map((step) => [`step ${step}`, ...(step > 3 ? ["resumed question", 2] : ["first question", 4])]);
      same(rows.slice(0, 6), steps);
      const evaluations = rows.map(([use]) => use).filter((use) => use.startsWith("evaluation"));
      same(evaluations, [...[6, 4, 3, 2].map((step) => `evaluation after step ${step}`), "evaluation at the start"]);
    });
    await looks(page, "resumed-episodes");
    await page.getByRole("combobox", { name: "Use" }).selectOption("evaluation after step 4");
    await page.getByText("Found 1 group among").waitFor();
    await page.getByRole("combobox", { name: "Use" }).selectOption("training");
    await page.getByLabel("Step", { exact: true }).fill("5");
    await page.getByText("Found 1 group among 2 episodes").waitFor();
    await page.locator(".dot").first().click();
    await page.getByText(/step 5 \(/).waitFor();
    await page.getByText("resumed question").waitFor();
    await looks(page, "resumed-episode");
    await fact("Job").getByRole("link", { name: "first" }).click();
    await page.locator(`main[data-page="job/${model}/${first}"] h1`).waitFor();
  },
  async "each job has one row, with its later evaluations in it"() {
    await starling("job", "evaluate", "--model", "other@2");
    const { jobs } = await starling("job", "list");
    ensure(jobs.some((job) => job.model === `${model}/evaluation`), jobs);
    // The other job's steps and the restarts have policy versions too, which no page may take for steps.
    ensure(jobs.find((job) => job.job === first).version > 8, jobs);
    await show(page, "jobs");
    await page.getByText("All 2 jobs are over.").waitFor();
    const [second, resumed, ...more] = await texts(groups(page));
    ensure(/^other evaluation of step 2: 0\.125 .* 2 of 2 0\.125 at step 0 [\d.]+ KiB \d+:\d+/.test(second), second);
    ensure(/^first pool finished 6 of 6 0\.125 at step 0 [1-9][\d.]* (Ki)?B \d+:\d+/.test(resumed) && !more.length, resumed, more);
    await looks(page, "resumed-jobs");
    const found = {};
    await barriers(page, "jobs", found);
    await page.getByRole("link", { name: "evaluation" }).click();
    await page.getByText("It evaluates step 2 of other on pool.").waitFor();
    await loaded(page);
    await looks(page, "resumed-evaluation");
    await page.getByRole("link", { name: "Its episodes" }).click();
    await page.getByRole("cell", { name: "evaluation after step 2" }).waitFor();
    await show(page, `job/${model}/${other}`);
    await curves(page, "2 points: rows");
    const later = await texts(page.getByRole("table", { name: "Later evaluations" }).locator("tbody tr"));
    ensure(later.length === 1 && /^after step 2 evaluation, .* 0\.125/.test(later[0]), later);
    await loaded(page);
    await looks(page, "resumed-other");
    await barriers(page, "an evaluated job", found);
    ensure(!Object.keys(found).length, found);
  },
  async "the model's pages name the step that it serves, and count no restart as a step"() {
    await show(page, "model");
    await page.getByRole("cell", { name: "step 6 of first" }).waitFor();
    await looks(page, "resumed-models");
    await show(page, `model/${model}`);
    same(await fact("Serves").innerText(), "step 6 of first");
    await eventually(async () => {
      const steps = await texts(page.locator('td[data-label="Steps"]'));
      same(steps.reduce((sum, text) => sum + Number(text), 0), 8);
    });
    await looks(page, "resumed-model");
  },
  async "a fork continues the whole curve, also for a client's reader, who sees no task"() {
    const { job } = await starling("job", "resume", "first", "--fork", "forked", "--steps", "2");
    const guest = await chromium.open({ link: reader });
    await guest.page.goto(reader);
    await guest.page.locator("h1").waitFor();
    await show(guest.page, `job/forked/${job}`);
    await curves(guest.page, "8 points: first 0.25 to 0.75; forked 0.75 to 0.75");
    await guest.page.getByText("It goes on from step 6 of first on pool.").waitFor();
    await loaded(guest.page);
    await looks(guest.page, "resumed-fork");
    await show(guest.page, `episodes/${job}`);
    await guest.page.getByText(/^Found \d+ groups among \d+ episodes/).waitFor();
    same((await texts(groups(guest.page).locator("td:first-child"))).filter((use) => use.startsWith("step")), ["step 8", "step 7"]);
    const text = await guest.page.locator("main").innerText();
    ensure(!/question|No responding node/.test(text), text);
    await show(page, `job/${model}/${first}`);
    await loaded(page);
    await looks(page, "resumed-job");
    ensure(!faults.length && !guest.faults.length, faults, guest.faults);
  },
});
await chromium.close();
