// Usage: node browse.mjs CHROMIUM PAGE LINK CLEAR_LINK SOURCE_FILE
// A tester opens the links while a visitor stays on PAGE. SOURCE_FILE is the developer's module.
import assert from "node:assert";
import { writeFileSync } from "node:fs";
import { chromium } from "playwright-core";

const [executablePath, page, link, clearLink, source] = process.argv.slice(2);
const browser = await chromium.launch({
  executablePath,
  args: ["--no-proxy-server", "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND"],
});
const [tester, visitor] = [await browser.newPage(), await browser.newPage()];
const shows = (tab, text) => tab.waitForFunction((want) => document.body?.innerText.trim() === want, text, { timeout: 60000 });
const edit = (text) => writeFileSync(source, `document.body.innerText = "${text}"; import.meta.hot.accept();`);

// The second round shows that the browser's cache does not supply the cluster's page.
for (const round of [1, 2]) {
  edit("mine");
  // The link is clicked on another site.
  await tester.goto(page.replace("shop.test", "chat.test"));
  await tester.setContent(`<a href="${link}">look</a>`);
  const connected = tester.waitForEvent("console", { predicate: (m) => m.text().includes("[vite] connected"), timeout: 60000 });
  await tester.click("a");
  await tester.waitForURL(/shop\.test/);
  await shows(tester, "mine");
  assert(tester.url().startsWith(page + "?trivet-at="), tester.url());

  await connected;
  await tester.evaluate("window.kept = true");
  edit("edit " + round);
  await shows(tester, "edit " + round);
  assert(await tester.evaluate("window.kept"), "the page was reloaded as a whole");

  await visitor.goto(page + "?round=" + round);
  await shows(visitor, "app");

  await tester.goto(clearLink);
  await shows(tester, "app");
  assert.deepEqual(await tester.context().cookies(), []);
}
await browser.close();
