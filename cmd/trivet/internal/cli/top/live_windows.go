package top

import (
	"os"

	"golang.org/x/sys/windows"
)

// enableSequences reports whether a terminal interprets control sequences, which a console does on request.
func enableSequences(f *os.File) bool {
	var mode uint32
	console := windows.Handle(f.Fd())
	if windows.GetConsoleMode(console, &mode) != nil {
		return false
	}
	return windows.SetConsoleMode(console, mode|windows.ENABLE_VIRTUAL_TERMINAL_PROCESSING) == nil
}
