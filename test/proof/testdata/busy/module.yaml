name: busy
version: 1.0.0
description: A CPU-bound guest that receives events faster than it can process them
programs:
  - {name: on_sample, attach: perf, hertz: 1000}
events: events
columns:
  - {name: when, type: u64}
