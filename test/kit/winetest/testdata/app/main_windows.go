// App is a developer's program on Windows.
//
//	app serve PORT     responds with "windows" and $X_COLOR
//	app get URL        prints the body, and honors http_proxy
//	app download URL   prints the event "started", and once the file "resume" exists, "downloaded" with a SHA-256
//	app env NAME...    prints the values of variables
//	app console CMD... runs a command in a new console, and presses Ctrl-C once the file "ctrl-c" exists
package main

import (
	"crypto/sha256"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"
)

func main() {
	log.SetFlags(0)
	args := os.Args[2:]
	switch os.Args[1] {
	case "serve":
		log.Fatal(http.ListenAndServe("127.0.0.1:"+args[0], http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprint(w, "windows", os.Getenv("X_COLOR"))
		})))
	case "get":
		must(io.Copy(os.Stdout, must(http.Get(args[0])).Body))
	case "download":
		body, sum := must(http.Get(args[0])).Body, sha256.New()
		must(io.CopyN(sum, body, 1<<20))
		fmt.Println(`{"event": "started"}`)
		awaitFile("resume")
		must(io.Copy(sum, body))
		fmt.Printf(`{"event": "downloaded", "message": "%x"}`+"\n", sum.Sum(nil))
	case "console":
		os.Exit(runInConsole(args))
	case "env":
		for _, name := range args {
			fmt.Println(os.Getenv(name))
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func awaitFile(name string) {
	for os.Remove(name) != nil {
		time.Sleep(20 * time.Millisecond)
	}
}

func runInConsole(args []string) (code int) {
	const createNoWindow = 0x08000000
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = os.Stdout, os.Stderr, &syscall.SysProcAttr{CreationFlags: createNoWindow}
	must(0, cmd.Start())
	awaitFile("ctrl-c")
	call := func(name string, args ...uintptr) {
		if ok, _, err := syscall.NewLazyDLL("kernel32.dll").NewProc(name).Call(args...); ok == 0 {
			log.Print(name, ": ", err)
		}
	}
	call("FreeConsole")
	call("AttachConsole", uintptr(cmd.Process.Pid))
	signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	call("GenerateConsoleCtrlEvent", syscall.CTRL_C_EVENT, 0)
	_ = cmd.Wait()
	return cmd.ProcessState.ExitCode()
}
