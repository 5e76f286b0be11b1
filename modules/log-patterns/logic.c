/*
 * The guest joins pieces of output into lines, replaces the numbers and IDs in each line
 * with *, and counts the lines that then look alike:
 *
 *	12:00:01 ERROR order 4711 timed out after 30ms   ->   * ERROR order * timed out after *
 *
 * The eBPF verifier would reject these loops over text, and in the kernel they would delay
 * the process that writes.
 */
#include "trivet_guest.h"
#include "event.h"

#define MAX_LINE 256   /* bytes of a line that are kept, including the NUL */
#define MAX_STREAMS 64 /* unfinished lines */
#define MAX_ROWS 512   /* patterns that are counted at a time */

/* A line without a newline is taken as complete after this many nanoseconds. */
#define LINE_TIMEOUT 5000000000ULL

#define ESCAPE 0x1b
#define LENGTH(array) (sizeof(array) / sizeof(*(array)))

/* module.yaml describes these columns. */
struct row {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	u32 lines;
	char command[16];
	char level[8];
	char pattern[MAX_LINE];
	char example[MAX_LINE];
};

/* Parsing a line. */

struct word {
	const char *text;
	u32 size;
};

static char to_lower(char c) { return c >= 'A' && c <= 'Z' ? c - 'A' + 'a' : c; }
static bool is_letter(char c) { return to_lower(c) >= 'a' && to_lower(c) <= 'z'; }
static bool is_digit(char c) { return c >= '0' && c <= '9'; }
static bool is_ascii(char c) { return (u8)c < 0x80; }

/* is_joiner reports whether c can stand between the parts of a time, an address or an ID. */
static bool is_joiner(char c) { return c == '.' || c == ':' || c == '-' || c == '/' || c == '+' || c == ',' || c == ' '; }

/* read_word returns the word at the start of text, or else its first byte. */
static struct word read_word(const char *text)
{
	u32 size = 0;

	for (;;) {
		if (is_letter(text[size]) || is_digit(text[size]))
			size++;
		else if (!memcmp(text + size, "µ", 2)) /* as in 250µs */
			size += 2;
		else
			return (struct word){text, size ? size : 1};
	}
}

static bool equals(struct word w, const char *lowercase)
{
	for (u32 i = 0; i < w.size; i++)
		if (to_lower(w.text[i]) != lowercase[i])
			return false;
	return !lowercase[w.size];
}

/* is_variable reports whether w is likely to differ between lines of one kind. */
static bool is_variable(struct word w, bool follows_variable)
{
	bool is_hex = true;

	for (u32 i = 0; i < w.size; i++) {
		if (is_digit(w.text[i]))
			return true;
		is_hex &= is_letter(w.text[i]) && to_lower(w.text[i]) <= 'f';
	}
	/* A hash, or a group of a UUID, can lack digits by chance. */
	return is_hex && (w.size >= 8 || (follows_variable && w.text[-1] == '-'));
}

static void find_pattern(struct row *r)
{
	char *out = r->pattern;

	for (struct word w = read_word(r->example); *w.text; w = read_word(w.text + w.size)) {
		bool follows_variable = out - r->pattern >= 2 && out[-2] == '*' && is_joiner(out[-1]);

		if (!is_variable(w, follows_variable)) {
			memcpy(out, w.text, w.size);
			out += w.size;
		} else if (follows_variable) {
			*--out = 0; /* 10.0.0.1:80 becomes a single * */
		} else {
			*out++ = '*';
		}
	}
}

static const struct {
	const char *word, level[8];
} levels[] = {
	{"panic", "error"}, {"fatal", "error"}, {"critical", "error"}, {"error", "error"},
	{"exception", "error"}, {"traceback", "error"}, {"warning", "warning"}, {"warn", "warning"},
	{"notice", "info"}, {"info", "info"}, {"debug", "debug"},
};

/* find_level takes the first word that names a level, but prefers the value of a field "level". */
static void find_level(struct row *r)
{
	bool follows_key = false;

	for (struct word w = read_word(r->example); *w.text; w = read_word(w.text + w.size)) {
		if (!is_letter(*w.text))
			continue;
		for (u32 i = 0; i < LENGTH(levels); i++)
			if ((follows_key || !r->level[0]) && equals(w, levels[i].word))
				memcpy(r->level, levels[i].level, sizeof(r->level));
		follows_key = equals(w, "level") || equals(w, "severity");
	}
}

/* Counting lines. */

static struct row rows[MAX_ROWS];
static u32 used_rows;

static void emit_rows(void)
{
	for (u32 i = 0; i < used_rows; i++)
		trivet_emit(&rows[i]);
	used_rows = 0;
}

static void count_line(struct row *line)
{
	u32 size;

	find_pattern(line);
	size = strlen(line->pattern) + 1;
	for (struct row *r = rows; r < rows + used_rows; r++) {
		if (r->pid == line->pid && !memcmp(r->pattern, line->pattern, size)) {
			r->lines++;
			return;
		}
	}
	if (used_rows == MAX_ROWS)
		emit_rows(); /* early, so that no line is lost */
	find_level(line);
	line->lines = 1;
	rows[used_rows++] = *line;
}

/* Joining pieces into lines. */

/* A stream holds the unfinished line of one descriptor. It is free if fd is 0. */
static struct stream {
	struct row line;
	u32 size; /* of line.example */
	u8 fd;
	bool in_escape, is_binary;
} streams[MAX_STREAMS];

static void end_line(struct stream *s)
{
	/* The limit may have split a UTF-8 character: drop it, back to its first byte. */
	for (bool split = s->size == MAX_LINE - 1; split && s->size && !is_ascii(s->line.example[s->size - 1]);) {
		split = (u8)s->line.example[--s->size] < 0xc0;
		s->line.example[s->size] = 0;
	}
	if (s->size && !s->is_binary)
		count_line(&s->line);
	memset(s, 0, sizeof(*s));
}

/* find_stream returns the line that e continues, or starts one. */
static struct stream *find_stream(const struct event *e)
{
	struct stream *oldest = streams; /* a free stream has the time 0 */

	for (struct stream *s = streams; s < streams + MAX_STREAMS; s++) {
		if (s->fd == e->fd && s->line.pid == e->pid)
			return s;
		if (s->line.time < oldest->line.time)
			oldest = s;
	}
	end_line(oldest);
	oldest->fd = e->fd;
	oldest->line = (struct row){.time = e->time, .cgroup = e->cgroup, .pid = e->pid};
	memcpy(oldest->line.command, e->command, sizeof(e->command));
	return oldest;
}

static void append(struct stream *s, char c)
{
	if (c == ESCAPE || s->in_escape)
		s->in_escape = !is_letter(c); /* a letter ends a color code */
	else if ((u8)c < ' ' && c != '\t')
		s->is_binary = true;
	else if (s->size < MAX_LINE - 1)
		s->line.example[s->size++] = c;
}

/* on_event is called for each event. */
void on_event(const void *event, u32 size)
{
	const struct event *e = event;
	const char *end = (const char *)event + size;

	for (const char *c = e->text; c < end; c++) {
		struct stream *s = find_stream(e);

		while (c < end && *c != '\n' && *c != '\r')
			append(s, *c++);
		if (c < end || e->cut)
			end_line(s);
	}
}

/* on_tick is called every second, and once more when the module stops. */
void on_tick(trivet_time now)
{
	for (struct stream *s = streams; s < streams + MAX_STREAMS; s++)
		if (s->fd && now > s->line.time + LINE_TIMEOUT)
			end_line(s);
	emit_rows();
}
