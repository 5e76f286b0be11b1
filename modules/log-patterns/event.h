#pragma once

#define MAX_TEXT 4096

/* A piece of a process's output. It may hold several lines, or a part of one. */
struct event {
	trivet_time time;
	trivet_cgroup cgroup;
	trivet_pid pid;
	char command[16];
	u8 fd;
	bool cut;            /* the rest of this write is lost */
	char text[MAX_TEXT]; /* only the used part is sent */
};
