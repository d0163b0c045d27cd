// A stopped job and its two forks, of which the second has lost its model.

import { FACTS, barriers, browser, ensure, eventually, loaded, looks, run, show } from "./browser.mjs";

const { link, jobs, steps, server, client } = FACTS;
const chromium = await browser();
const { page, faults } = await chromium.open();
await page.goto(link);
await page.locator("h1").waitFor();

await run({
  async "the page of each job has one chart with all three curves"() {
    for (const { model, job } of jobs) {
      await show(page, `job/${model}/${job}`);
      await eventually(async () => {
        const said = await page.getByRole("img", { name: /^Reward in training/ }).getAttribute("aria-label");
        const [parent, ...forks] = [...said.matchAll(/([\d.]+) to ([\d.]+)/g)];
        ensure(said.includes(`${steps} points`) && forks.length === 2 && forks.every((fork) => fork[1] === parent[2]), said);
      });
      await page.getByRole("rowheader", { name: "trainer.learning_rate" }).waitFor();
      await loaded(page);
      await looks(page, `forks-${model}`);
    }
    const found = {};
    await barriers(page, "a fork", found);
    ensure(!Object.keys(found).length, found);
  },
  async "the table has their best scores, and who submitted and stopped them"() {
    await show(page, "jobs");
    const expected = [[`stopped by ${server}`], [`by ${client}`], [`by ${client}`, "dropped"]];
    for (const [i, { job, best }] of jobs.entries()) {
      const row = await page.locator("tr", { has: page.locator(`a[href$="${job}"]`) }).innerText();
      ensure([best.toFixed(3), ...expected[i]].every((text) => row.replace(/\s+/g, " ").includes(text)), row, best);
    }
    await looks(page, "forks-jobs");
  },
  async "a fork's episodes have the numbers of its chart"() {
    await show(page, `episodes/${jobs[1].job}`);
    await page.getByRole("cell", { name: `step ${steps}`, exact: true }).first().waitFor();
    await loaded(page);
    await looks(page, "forks-episodes");
    ensure(!faults.length, faults);
  },
});
await chromium.close();
