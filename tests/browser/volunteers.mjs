// The volunteer of a job that has lost its leader and was resumed.

import { FACTS, browser, ensure, eventually, loaded, looks, run, show } from "./browser.mjs";

const { link, own, model, job, given, lost } = FACTS;
const chromium = await browser();
const { page, faults } = await chromium.open();
await page.goto(link);
await page.locator("h1").waitFor();

await run({
  async "a volunteer has its tokens of the whole job"() {
    await show(page, `job/${model}/${job}`);
    await eventually(async () => {
      const [, name, state, tokens] = await page.getByRole("table", { name: "volunteers" }).getByRole("cell").allTextContents();
      ensure(name === "helper" && !state.includes("trial") && tokens === given.toLocaleString("en"), name, state, tokens, given);
    });
    await looks(page, "volunteers");
  },
  async "the lost server is called by its name"() {
    await show(page, "mesh");
    await page.getByText(`${lost} has vanished`).waitFor();
    await page.getByRole("cell", { name: "helper" }).waitFor();
    await show(page, "now");
    await page.getByText(`these are down: ${lost}`).first().waitFor();
    ensure(!faults.length, faults);
  },
  async "the volunteer's own pages ask for nothing that it may not read"() {
    const { page, faults } = await chromium.open({ link: own, expected: ["404"] });
    await page.goto(own);
    await page.locator("h1").waitFor();
    for (const name of ["now", "jobs", `episodes/${job}`, `job/${model}/${job}`]) {
      await show(page, name);
      await loaded(page);
    }
    await page.getByText("This node has no invitation").waitFor();
    await looks(page, "volunteer-job");
    ensure(!(await page.getByRole("button", { name: "Stop the job" }).count()) && !faults.length, faults);
  },
});
await chromium.close();
