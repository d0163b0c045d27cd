// The episodes of a job that no single node stores, on a server's page and through a client's read-only link.

import { FACTS, browser, checkTiming, ensure, eventually, loaded, picture, run, show } from "./browser.mjs";

const { links, servers, job, untrained, steps, groups, groupSize, evaluated } = FACTS;
const all = steps * groups * groupSize + evaluated;
const SEARCH_LIMIT_MS = 120_000;

/** The answers of the servers that have one. */
async function fromServers(route) {
  const ask = ({ http, token }) => fetch(`${http}/starling/v1/${route}`, { headers: { authorization: `Bearer ${token}` } });
  const answers = await Promise.all(servers.map(ask));
  return Promise.all(answers.filter((answer) => answer.ok).map((answer) => answer.json()));
}

/** The rows that are near the screen. */
function rows(page) {
  return page.locator("tbody tr[aria-rowindex]").evaluateAll((all) =>
    all.map((row) => ({
      use: row.cells[0].textContent,
      task: row.querySelector("a").textContent,
      ids: [...row.querySelectorAll(".dot")].map((dot) => dot.hash.split("/").pop()),
    })),
  );
}

async function timed(what, work) {
  const begun = Date.now();
  await work();
  const ms = Date.now() - begun;
  console.error(`${what}: ${ms} ms`);
  return ms;
}

const chromium = await browser();
for (const [node, link] of Object.entries(links)) {
  const { page, faults, context } = await chromium.open({ link });
  const firstRowIs = (use) => page.waitForFunction((use) => document.querySelector("tbody td")?.textContent === use, use);
  const found = (groups, episodes) =>
    page.getByText(new RegExp(`Found ${groups} groups? among ${episodes.toLocaleString("en")} episodes`)).waitFor({ timeout: SEARCH_LIMIT_MS });
  await page.goto(link);
  await page.locator("h1").waitFor();
  await run({
    async [`${node}: the newest step comes first, and its groups are whole`]() {
      const ms = await timed(`${node}: the newest step`, async () => {
        await show(page, `episodes/${job}`);
        await firstRowIs(`step ${steps}`);
      });
      checkTiming(ms < 2000, ms);
      await loaded(page);
      await picture(page, `episodes-${node}`);
      const shown = await rows(page);
      ensure(shown.every(({ use, ids }, i) => use === `step ${steps - Math.floor(i / groups)}` && ids.length === groupSize), shown);
      await eventually(async () => ensure(/question \d/.test(await page.locator("main").innerText()) === (node === "server")));
      const count = () => page.locator("table").getAttribute("aria-rowcount").then(Number);
      const before = await count();
      await page.getByRole("button", { name: "Show more" }).click();
      await eventually(async () => ensure((await count()) > before, before));
    },
    async [`${node}: a chosen step has the groups that it trained on`]() {
      for (const step of [Math.ceil(steps / 2), 1]) {
        const ms = await timed(`${node}: step ${step}`, async () => {
          await page.getByLabel("Step", { exact: true }).fill(String(step));
          await firstRowIs(`step ${step}`);
        });
        checkTiming(ms < 2000, ms);
        await found(groups, groups * groupSize);
        const [{ ids }] = await rows(page);
        const [{ trained }] = await fromServers(`rollouts/${ids[0]}`);
        ensure(trained.version === step && trained.group.sort().join() === ids.sort().join(), trained, ids);
      }
    },
    async [`${node}: a filter searches all episodes`]() {
      const [oldest] = await rows(page);
      await page.getByLabel("task id or agent").fill(oldest.task);
      await timed(`${node}: a search of the whole job`, async () => {
        await page.getByLabel("Step", { exact: true }).fill("");
        await found(1, all);
      });
      ensure(JSON.stringify(await rows(page)) === JSON.stringify([oldest]), await rows(page), oldest);
      await page.getByLabel("task id or agent").fill("");
    },
    async [`${node}: only a link with texts searches the messages`]() {
      const field = page.getByLabel("task id or agent");
      const withText = Math.ceil((steps * groups) / 50);
      if (node === "server") {
        const ms = await timed("the first results of a text", async () => {
          await field.fill("<b>heron</b>.*");
          await page.getByText(/(Found|Reading them …) [1-9]\d? groups? among/).waitFor();
        });
        checkTiming(ms < 2000, ms);
        await picture(page, "episodes-search");
        await timed("a text in the whole job", () =>
          eventually(async () => {
            const more = page.getByRole("button", { name: "Show more" });
            if (await more.isVisible()) await more.click();
            ensure((await page.locator("main").innerText()).includes(`Found ${withText} groups among ${all.toLocaleString("en")} episodes`));
          }, SEARCH_LIMIT_MS),
        );
        ensure((await rows(page)).every(({ task }) => /[05]0$/.test(task)), await rows(page));
      } else {
        const sent = page.waitForRequest(/data\/episodes/);
        await field.fill("heron");
        const request = await sent;
        await found(0, all);
        const forged = await page.request.get(`${request.url()}&text=heron`, { headers: await request.allHeaders() });
        ensure(forged.status() === 403, forged.status());
      }
      await field.fill("");
    },
    async [`${node}: evaluations and untrained episodes are listed`]() {
      await timed(`${node}: an evaluation`, async () => {
        await page.getByRole("combobox", { name: "Use" }).selectOption(`evaluation after step ${steps}`);
        await found(1, evaluated);
      });
      const lists = await fromServers(`rollouts?job=${untrained}&limit=20000`);
      const stored = new Set(lists.flatMap((list) => list.rollouts.map((rollout) => rollout.id)));
      ensure(lists.every((list) => list.rollouts.length < stored.size), "one server has all episodes");
      await show(page, `episodes/${untrained}`);
      await found("\\d+", stored.size);
      ensure((await rows(page)).every(({ use, ids }) => use === "not trained" && ids.every((id) => stored.has(id))), await rows(page));
      ensure(!faults.length, faults);
    },
  });
  await context.close();
}
await chromium.close();
