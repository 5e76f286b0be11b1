/* A guest with one fault, selected at compile time by FAULT. */
#define EXPORT(name) __attribute__((export_name(name), used))

typedef unsigned int u32;
typedef unsigned long long u64;

enum { endless = 1, recursion, beyond, greedy, version, huge };

static unsigned char input[1 << 16], output[1 << 16];

EXPORT("trivet_abi") u32 abi(void) { return FAULT == version ? 2 : 1; }
EXPORT("trivet_input") void *input_buffer(u32 size) { return size <= sizeof input ? input : 0; }
EXPORT("trivet_output") void *output_buffer(u32 size) { return size <= sizeof output ? output : 0; }

static volatile u32 depth;
static u32 recurse(void) {
  depth++;
  return recurse() + depth;
}

EXPORT("trivet_batch") u64 batch(u32 size, u32 count) {
  if (FAULT == endless)
    for (;;)
      depth++;
  if (FAULT == recursion)
    return recurse();
  if (FAULT == beyond)
    return *(volatile u32 *)0xfffffff0;
  if (FAULT == greedy)
    for (;;) /* traps once memory.grow returns -1 */
      *(volatile u32 *)(__builtin_wasm_memory_grow(0, 1) << 16) = 1;
  return (u64)count << 32;
}
