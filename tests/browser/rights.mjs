// What each kind of link may do, what other programs' pages can do with the cookie, and each action.

import { createServer } from "node:http";
import { FACTS, PAGES, browser, ensure, eventually, looks, picture, run, show } from "./browser.mjs";

const { link, readers, http, token, job, model, rollout } = FACTS;

async function admin(route) {
  const answer = await fetch(`${http}/starling/v1/${route}`, { headers: { authorization: `Bearer ${token}` } });
  return answer.json();
}

/** Presses a button, and the one that confirms. */
async function act(page, button, confirm, done) {
  await page.getByRole("button", { name: button, exact: true }).first().click();
  const dialog = page.locator("dialog");
  ensure((await dialog.locator("p").first().innerText()).length > 20, "the dialog says what happens");
  await picture(page, `confirm-${confirm}`);
  await dialog.getByRole("button", { name: confirm, exact: true }).click();
  await dialog.getByText(done).waitFor();
  await dialog.getByRole("button", { name: "Close" }).click();
}

const chromium = await browser();
const { page, faults, context } = await chromium.open();

await run({
  async "another program's page on this machine can do nothing with the cookie"() {
    await page.goto(link);
    await page.locator("h1").waitFor();
    let stolen = "";
    const server = createServer((request, answer) => {
      // The request for the favicon comes without the cookie.
      stolen ||= request.headers.cookie ?? "";
      answer.writeHead(200, { "content-type": "text/html" }).end("<title>other</title>");
    });
    // A failed check must not keep the process alive.
    server.unref();
    await new Promise((done) => server.listen(0, "127.0.0.1", done));
    const other = await context.newPage();
    // Browsers send a cookie to every port of its host.
    await other.goto(`http://127.0.0.1:${server.address().port}/dashboard/`);
    ensure(stolen.startsWith("starling-"), stolen);
    const tried = await other.evaluate(async (http) => {
      const send = (init) =>
        fetch(`${http}/dashboard/data/pause`, { credentials: "include", ...init }).then(
          (r) => r.text(),
          () => "refused",
        );
      return [
        await send({}),
        await send({ method: "POST", body: "{}" }),
        await send({ headers: { "x-starling-page": "0" } }),
      ];
    }, http);
    ensure(
      tried.every((answer) => answer === "refused"),
      tried,
    );
    // The program itself has the cookie, and no browser in its way.
    for (const headers of [{}, { "x-starling-page": stolen.split("=")[1] }]) {
      const { status } = await fetch(`${http}/dashboard/data/status`, { headers: { cookie: stolen, ...headers } });
      ensure(status === 401, status);
    }
    ensure((await admin("pause")).paused === null);
    await other.close();
    server.close();
  },
  async "a reader sees neither texts nor addresses, and changes nothing"() {
    const reader = await chromium.open({ expected: ["403", "409"] });
    await reader.page.goto(readers);
    for (const name of PAGES) {
      await show(reader.page, name);
      await picture(reader.page, `reader-${name}`);
      const buttons = await reader.page.locator("main button").allInnerTexts();
      const acting = ["Stop the job", "Revoke", "Pause", "Drain", "Resume", "Pin"].filter((b) => buttons.includes(b));
      ensure(!acting.length, name, acting);
    }
    const read = (path, init = {}) =>
      reader.page.evaluate(
        async ([path, init]) => {
          const headers = { "x-starling-page": localStorage.getItem("starling-page") ?? "" };
          const answer = await fetch(`/dashboard/${path}`, { ...init, headers });
          return { status: answer.status, text: await answer.text() };
        },
        [path, init],
      );
    const asked = (await admin(`rollouts/${rollout}`)).messages[0][0].content;
    const episodes = `data/episodes?job=${job}&model=${model}&step=2&count=2`;
    for (const path of ["data/status", "data/nodes", episodes, `data/rollouts/${rollout}`, "data/now"]) {
      const { status, text } = await read(path);
      ensure(status === 200 && !text.includes("127.0.0.1") && !text.includes(asked), path, text.slice(0, 500));
    }
    ensure((await read(`tokens/${rollout}`)).status === 409);
    for (const path of ["data/pause", "data/drain", `data/jobs/${job}/stop`]) {
      const { status } = await read(path, { method: "POST", body: "{}" });
      ensure(status === 403, path, status);
    }
    ensure(!reader.faults.length, reader.faults);
  },
  async "an owner who tries a reader's link is told that it shows more"() {
    const tab = await context.newPage();
    await tab.goto(readers);
    await tab.getByText("This browser has full access").waitFor();
    await tab.close();
  },
  async "pause and resume"() {
    await show(page, "machine");
    await act(page, "Pause", "Pause", "The machine is paused.");
    ensure((await admin("pause")).paused.until > Date.now());
    await page.getByText("This machine is paused until").waitFor();
    await act(page, "Resume", "Resume", "The machine has resumed.");
    ensure((await admin("pause")).paused === null);
  },
  async "roll an agent back, pin it and release it"() {
    await show(page, `agents/${model}`);
    const before = (await admin(`agents?model=${model}`)).bundles;
    ensure(before.length === 2 && before[0].standing === "current", before);
    await act(page, "Roll back to it", "Roll back", "runs the new episodes");
    const current = async () =>
      (await admin(`agents?model=${model}`)).bundles.find((b) => b.standing === "current").bundle;
    // No waiting: once the dialog says that it is done, the page shows it.
    const buttons = await page.locator("tbody button").allInnerTexts();
    ensure(buttons.join() === "Roll back to it,Pin", buttons);
    ensure((await current()) === before[1].bundle);
    await looks(page, "rolled-back");
    const pin = await page.getByRole("button", { name: "Pin", exact: true }).elementHandle();
    await act(page, "Pin", "Pin it", "is pinned");
    ensure(!(await pin.evaluate((button) => button.isConnected)), "a button does not become another one");
    ensure((await admin(`agents?model=${model}`)).pinned && (await current()) === before[1].bundle);
    await act(page, "Release", "Release it", "no longer pinned");
  },
  async "stop a job"() {
    await show(page, `job/${model}/${job}`);
    await act(page, "Stop the job", "Stop the job", "is stopped");
    ensure((await admin("jobs")).jobs.find((j) => j.job === job).end === "stopped");
    await page.getByText("stopped after").waitFor();
    await page.getByText(`It was stopped by ${(await admin("status")).node.slice(0, 8)}.`).waitFor();
  },
  async "shut a member out"() {
    await show(page, "mesh");
    await act(page, /^Revoke node/, "Ban it", "is banned");
    await eventually(async () => {
      const { roster } = (await admin("members")).models[0];
      ensure(Object.keys(roster.shut_out).length === 1, roster);
    }, 20_000);
    await page.getByText("banned").first().waitFor();
  },
  async "a refusal is shown in the node's words"() {
    await show(page, "machine");
    await page.getByRole("button", { name: "Drain" }).click();
    await page.locator("dialog").getByRole("button", { name: "Drain" }).click();
    await page.locator("dialog").getByText("The node refused").waitFor();
    await picture(page, "refused");
    await page.keyboard.press("Escape");
    ensure(
      faults.every((fault) => fault.includes("409")),
      faults,
    );
  },
});
await chromium.close();
