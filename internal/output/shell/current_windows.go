package shell

import (
	"os"
	"strings"
	"sync"
	"unsafe"

	"golang.org/x/sys/windows"
)

// maxAncestors allows for the launchers of package managers and build tools. It also ends
// the cycles that reused process IDs can form.
const maxAncestors = 8

var syntaxes = map[string]Syntax{
	"cmd.exe": Cmd, "powershell.exe": PowerShell, "pwsh.exe": PowerShell,
	"bash.exe": POSIX, "sh.exe": POSIX, "zsh.exe": POSIX, "fish.exe": POSIX,
}

// Current returns the syntax of the nearest shell among the ancestors of this process, or
// else that of the default terminal.
func Current() Syntax { return current() }

var current = sync.OnceValue(func() Syntax {
	processes := listProcesses()
	pid := uint32(os.Getpid())
	for range maxAncestors {
		p, ok := processes[pid]
		if !ok {
			break
		}
		if s, ok := syntaxes[p.name]; ok {
			return s
		}
		pid = p.parent
	}
	// Git Bash starts programs through a process that may have exited.
	if os.Getenv("MSYSTEM") != "" {
		return POSIX
	}
	return PowerShell
})

type process struct {
	name   string // in lower case
	parent uint32
}

func listProcesses() map[uint32]process {
	snapshot, err := windows.CreateToolhelp32Snapshot(windows.TH32CS_SNAPPROCESS, 0)
	if err != nil {
		return nil
	}
	defer func() { _ = windows.CloseHandle(snapshot) }()
	processes := map[uint32]process{}
	var e windows.ProcessEntry32
	e.Size = uint32(unsafe.Sizeof(e))
	for err := windows.Process32First(snapshot, &e); err == nil; err = windows.Process32Next(snapshot, &e) {
		processes[e.ProcessID] = process{strings.ToLower(windows.UTF16ToString(e.ExeFile[:])), e.ParentProcessID}
	}
	return processes
}
