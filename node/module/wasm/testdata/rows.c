// A guest with the batch ABI. It sums the event numbers, emits a row for each even one,
// and performs the action that an event requests.
#define EXPORT(name) __attribute__((export_name(name), used))
#define IMPORT(name) __attribute__((import_module("trivet"), import_name(name)))

typedef unsigned int u32;
typedef unsigned long long u64;

IMPORT("log") void log_line(const char *text, u32 size);

struct event {
  u32 number;
  u32 action; // 0, or one of the constants below
};

struct row {
  u64 number;
  u64 sum;
};

enum { ENDLESS = 1, TRAP, OUT_OF_BOUNDS, RECURSE, GROW_MEMORY, STOP_EARLY, INVALID_RESULT, LOG_LINE };

static unsigned char input[1 << 16], output[1 << 16];
static u64 sum;

EXPORT("trivet_abi") u32 abi(void) { return 1; }
EXPORT("trivet_input") void *input_buffer(u32 size) { return size <= sizeof input ? input : 0; }
EXPORT("trivet_output") void *output_buffer(u32 size) { return size <= sizeof output ? output : 0; }

static volatile u32 depth;
static u32 recurse(u32 n) {
  volatile u32 frame[64];
  frame[n % 64] = n;
  depth++;
  return recurse(n + 1) + frame[n % 64];
}

EXPORT("trivet_batch") u64 batch(u32 size, u32 count) {
  const unsigned char *at = input;
  struct row *rows = (struct row *)output;
  u32 n = 0;
  for (u32 i = 0; i < count; i++) {
    const struct event *e = (const struct event *)(at + 8);
    at += 8 + ((*(const u32 *)at + 7) & ~7u);
    sum += e->number;
    switch (e->action) {
    case ENDLESS:
      for (volatile u32 forever = 1; forever;)
        ;
    case TRAP:
      __builtin_trap();
    case OUT_OF_BOUNDS:
      return *(volatile u32 *)0xfffffff0;
    case RECURSE:
      return recurse(0);
    case GROW_MEMORY:
      while (__builtin_wasm_memory_grow(0, 1) != (unsigned long)-1)
        ;
      break;
    case STOP_EARLY:
      if (i > 0)
        return (u64)i << 32 | n * sizeof *rows;
      break;
    case INVALID_RESULT:
      return ~0ull;
    case LOG_LINE:
      log_line("hello", 5);
    }
    if (e->number % 2 == 0)
      rows[n++] = (struct row){e->number, sum};
  }
  return (u64)count << 32 | n * sizeof *rows;
}

EXPORT("trivet_tick") u32 tick(u64 now) {
  *(struct row *)output = (struct row){now > 0, sum};
  return sizeof(struct row);
}
