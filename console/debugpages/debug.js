// Keeps the end of a log in view, unless the user has scrolled away from it.

let following = true;
let position = 0;
let shown = "";

function followLog() {
  const log = document.getElementById("log");
  following ||= shown !== location.href;
  shown = location.href;
  log?.scrollTo(0, following ? log.scrollHeight : position);
}

function recordPosition({ target }) {
  if (target.id !== "log") return;
  position = target.scrollTop;
  following = target.scrollHeight - position - target.clientHeight < 4;
}

document.addEventListener("scroll", recordPosition, true);
document.addEventListener("console:render", followLog);
followLog();
