//go:build linux

// Package doctest executes the code blocks of Markdown pages. Its own tests run the
// README, the tutorials and the troubleshooting guide.
//
// In a "console" block, a line that starts with "$ " is a bash command, the lines after
// it are its output, and "^C" interrupts the running command. Each line of output must
// appear, in order, but the command may print others. Spacing, durations, times, hashes
// and server numbers may differ, and "..." stands for any text.
//
// A comment on the line before a block holds directives, separated by semicolons:
//
//	<!-- test: terminal 2; background -->
//
//	terminal NAME    Use this terminal. Each remembers its cd, export and source commands.
//	background       Leave the last command running. Later blocks can show more of its output.
//	exit CODE        Expect this exit code instead of 0.
//	retry            Repeat each command until it has the expected result.
//	file PATH        Save the block, which may be in any language, as a file.
//	kubernetes NAME  Leave the block to test/kubernetes, which asks for it by name.
//	skip REASON      Do not run the block.
package doctest
