// Each page of a mesh that trains: whole, without errors, readable for everybody, and as true as the status.

import {
  FACTS,
  PAGES,
  barriers,
  browser,
  checkTiming,
  ensure,
  eventually,
  loaded,
  picture,
  run,
  show,
} from "./browser.mjs";

const { link, client, http, token, job, model, rollout } = FACTS;

async function admin(route) {
  const answer = await fetch(`${http}/starling/v1/${route}`, { headers: { authorization: `Bearer ${token}` } });
  return answer.json();
}

const chromium = await browser();
const { page, faults, context } = await chromium.open();

await run({
  async "the link opens the page, and its code leaves the address"() {
    await page.goto(link);
    await page.locator("h1").waitFor();
    ensure(!page.url().includes("code"), page.url());
    const cookies = await context.cookies();
    ensure(
      cookies.length === 1 &&
        cookies[0].httpOnly &&
        cookies[0].sameSite === "Strict" &&
        cookies[0].path === "/dashboard",
      cookies,
    );
    const first = Number(await page.locator("#page").getAttribute("data-since"));
    console.error(`first page after ${first} ms`);
    checkTiming(first < 1000, first);
  },
  async "each page is whole"() {
    const found = {};
    for (const name of PAGES) {
      await show(page, name);
      await loaded(page);
      await picture(page, name);
      await barriers(page, name, found);
      await eventually(async () =>
        ensure((await page.locator("main .bad").count()) === 0, name, await page.locator("main").innerText()),
      );
    }
    ensure(!Object.keys(found).length, found);
    ensure(!faults.length, faults);
  },
  async "in the dark and on a telephone, too"() {
    const found = {};
    for (const [width, dark] of [
      [1280, true],
      [400, false],
    ]) {
      await page.emulateMedia({ colorScheme: dark ? "dark" : "light" });
      await page.setViewportSize({ width, height: 900 });
      for (const name of PAGES) {
        await show(page, name);
        await loaded(page);
        await picture(page, `${name}-${dark ? "dark" : width}`);
        await eventually(async () => {
          const wide = await page.evaluate(() => document.documentElement.scrollWidth);
          ensure(wide <= width, name, `${wide} pixels on a screen of ${width}`);
        });
        if (dark) await barriers(page, name, found);
      }
    }
    ensure(!Object.keys(found).length, found);
    await page.setViewportSize({ width: 1280, height: 900 });
    ensure(!faults.length, faults);
  },
  async "what the pages say is what the status says"() {
    const { jobs } = await admin("jobs");
    await show(page, "now");
    await eventually(async () => {
      const { members, connected } = await admin("status");
      const now = await page.locator("main").innerText();
      ensure(now.includes(`${members.length} nodes, ${connected.length} connected`), now, members);
    });
    await show(page, `job/${model}/${job}`);
    await eventually(async () => {
      const steps = Number((await page.locator("h1").innerText()).match(/step (\d+) of/)?.[1]);
      const later = (await admin("jobs")).jobs;
      ensure(jobs[0].steps <= steps && steps <= later[0].steps + 1, jobs[0].steps, steps, later[0].steps);
    });
    await show(page, "mesh");
    await eventually(async () => {
      const { members } = await admin("status");
      const rows = await page.locator("tbody tr").count();
      ensure(rows === members.length, rows, members);
    });
    await show(page, `model/${model}`);
    await eventually(async () => {
      const [leads, { leader }] = [await page.locator("h1").innerText(), (await admin("status")).models[0]];
      ensure(leads.includes(leader.slice(0, 8)), leads, leader);
    });
  },
  async "a client's page shows the same"() {
    const other = await chromium.open({ link: client });
    await other.page.goto(client);
    await other.page.locator("h1").waitFor();
    const curves = async (page) => {
      await show(page, `job/${model}/${job}`);
      const said = await page.getByRole("img", { name: /^Reward in training/ }).getAttribute("aria-label");
      return Number(said.match(/(\d+) points/)[1]);
    };
    const here = await curves(page);
    await eventually(async () => ensure((await curves(other.page)) >= here, here));
    await picture(other.page, "client-job");
    await show(other.page, `model/${model}`);
    await other.page.getByText("Length").waitFor();
    await show(other.page, "machine");
    await other.page.getByText(/^[1-9]\d* of them$/).waitFor();
    await picture(other.page, "client-machine");
    await show(other.page, "mesh");
    await other.page.getByText(/nodes reported just now/).waitFor();
    ensure(!other.faults.length, other.faults);
    await other.context.close();
  },
  async "a group is shown side by side, and can be filtered"() {
    const { rollouts } = await admin(`rollouts?job=${job}&limit=2000`);
    const first = rollouts.find((r) => r.consumed_by !== null);
    await show(page, `group/${first.id}`);
    const columns = page.locator(".side-by-side article");
    await columns.nth(1).waitFor();
    const titles = await columns.locator("h2").allInnerTexts();
    await page.locator(".filters select").first().selectOption({ index: 1 });
    await columns.nth(titles.filter((title) => title === titles[0]).length).waitFor({ state: "detached" });
    ensure((await columns.locator("h2").first().innerText()) === titles[0], titles);
  },
  async "an episode shows its conversation and its tokens"() {
    await show(page, `episode/${rollout}`);
    const told = await admin(`rollouts/${rollout}`);
    // The legend has the same classes, and is there before the tokens are.
    const tokens = page.locator("p.tokens:not(.legend)");
    await tokens.locator("span").first().waitFor();
    const trained = await tokens.locator(".trained").count();
    const mask = told.rollout.timelines[0].loss_mask;
    ensure(trained === mask.filter(Boolean).length, trained, mask);
    // The model samples, so a completion may have no text.
    for (const [kind, isSampled] of [
      ["given", false],
      ["model", true],
    ]) {
      const messages = told.messages[0].filter((message) => (message.turn !== null) === isSampled);
      const shown = page.locator(`.talk li.${kind}`);
      ensure(messages.length > 0 && (await shown.count()) === messages.length, kind, messages);
      const texts = await shown.locator("p:not(.thoughts)").allTextContents();
      ensure(texts.join("") === messages.map((message) => message.content).join(""), texts, messages);
    }
  },
  async "pages show the leader's work, the job's settings, tasks, advantages and the advice to add a witness"() {
    await show(page, "now");
    await page.getByText("has two voters").waitFor();
    await show(page, "mesh");
    await page.getByText(`trains ${model}`).waitFor();
    await show(page, "jobs");
    await page.getByText("1 job running.").waitFor();
    await show(page, `job/${model}/${job}`);
    await page.locator(".facts div", { hasText: /^Maximum completion tokens24$/ }).waitFor();
    await show(page, "episodes");
    await page.locator(".preview", { hasText: /\d/ }).first().waitFor();
    const { rollouts } = await admin(`rollouts?job=${job}&limit=2000`);
    const trained = rollouts.filter((r) => r.consumed_by !== null && r.turns > 0);
    const other = (r) => trained.find((o) => o.id !== r.id && o.consumed_by === r.consumed_by);
    const pairs = trained.filter(other);
    const chosen = pairs.find((r) => r.reward !== other(r).reward) ?? pairs[0];
    await show(page, `episode/${chosen.id}`);
    // In a group of two, GRPO's advantages are the sign of the difference, divided by √2.
    const advantage = ["-0.707", "0", "+0.707"][Math.sign(chosen.reward - other(chosen).reward) + 1];
    await page.getByText(`Advantage: ${advantage}.`).waitFor();
    const expression = await page.locator(".task .facts div", { hasText: /^expression/ }).locator("dd").textContent();
    const conversation = await page.locator(".talk").textContent();
    ensure(conversation.replaceAll(" ", "").includes(expression.replaceAll(" ", "")), expression, conversation);
    ensure(!faults.length, faults);
  },
  async "tabs in the background leave the browser's six connections to others, and go on when they are shown"() {
    // A browser without a screen shows all its tabs.
    const hide = (tab, value) =>
      tab.evaluate((value) => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
      }, value);
    const tabs = [];
    for (let i = 0; i < 7; i++) {
      tabs.push(await context.newPage());
      await tabs[i].goto(`${http}/dashboard#/jobs`);
      await tabs[i].locator("tbody tr").waitFor();
      await hide(tabs[i], true);
    }
    const before = await tabs[0].locator("tbody").textContent();
    await hide(tabs[0], false);
    await tabs[0].waitForFunction((before) => document.querySelector("tbody").textContent !== before, before);
    for (const tab of tabs) await tab.close();
  },
  async "it works without a mouse"() {
    await show(page, "now");
    await page.keyboard.press("Tab");
    ensure((await page.evaluate(() => document.activeElement?.textContent)) === "Skip to the content");
    await page.keyboard.press("Tab");
    await page.keyboard.press("Tab");
    await page.keyboard.press("Enter");
    await page.locator('main[data-page="mesh"] h1').waitFor();
  },
  async "a link that was used is told apart, and closes what it opened"() {
    const other = await chromium.open({ expected: ["401"] });
    await other.page.goto(link);
    await other.page.getByText("was used before").waitFor();
    await other.page.getByText("starling dashboard", { exact: true }).first().waitFor();
    await picture(other.page, "used-link");
    ensure(!other.faults.length, other.faults);
    await page.getByText("You need a sign-in link to open the dashboard").waitFor();
  },
  async "a new link works in the tab whose session has ended"() {
    await page.goto(FACTS.pasted);
    await page.locator('main[data-page="now"] h1').waitFor();
  },
});
await chromium.close();
