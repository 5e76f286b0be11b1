package selfcheck

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"trivet/local/session/proctree"
)

const (
	// probeFlag is the first argument of a probe: an instance of this program that plays the
	// user's command. A program that does not call RunProbe rejects it.
	probeFlag = "-doctor-probe"
	// errorPrefix starts the line with which a probe fails.
	errorPrefix = "error: "
)

// The tasks of a probe. Each prints one line.
const (
	// probeFetch prints the body at a URL. A second argument is the URL of a proxy.
	probeFetch = "fetch"
	// probeListen prints an address, and holds the first connection to it until that ends.
	probeListen = "listen"
	// probeParent runs probeListen in a child.
	probeParent = "parent"
)

// RunProbe does not return if a check started this process, and otherwise does nothing.
// Call it at the beginning of main.
func RunProbe() {
	if len(os.Args) < 3 || os.Args[1] != probeFlag {
		return
	}
	time.AfterFunc(timeout, func() { os.Exit(1) }) // even if process trees do not work
	var err error
	switch task, args := os.Args[2], os.Args[3:]; {
	case task == probeFetch && len(args) > 0:
		err = fetch(args[0], args[1:])
	case task == probeListen:
		err = listen()
	case task == probeParent:
		child := probeCommand(probeListen)
		child.Stdout = os.Stdout
		err = child.Run()
	}
	if err != nil {
		fmt.Println(errorPrefix + err.Error())
		os.Exit(1)
	}
	os.Exit(0)
}

func fetch(address string, proxy []string) error {
	transport := new(http.Transport)
	if len(proxy) > 0 {
		transport.Proxy = func(*http.Request) (*url.URL, error) { return url.Parse(proxy[0]) }
	}
	resp, err := (&http.Client{Transport: transport}).Get(address)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, 1<<10))
	if err == nil {
		fmt.Printf("%s\n", body)
	}
	return err
}

func listen() error {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	fmt.Println(ln.Addr())
	conn, err := ln.Accept()
	if err == nil {
		_, err = io.Copy(io.Discard, conn)
	}
	return err
}

func probeCommand(args ...string) *exec.Cmd {
	self, err := os.Executable()
	return &exec.Cmd{Path: self, Args: append([]string{self, probeFlag}, args...), Err: err}
}

// A probe is a running probe with its descendants.
type probe struct {
	ctx    context.Context
	output *os.File
	// stop ends the processes and waits for them. It may be called repeatedly.
	stop func()
}

// startProbe starts a probe that runs until it is stopped or ctx is done.
func startProbe(ctx context.Context, opts proctree.Options, args ...string) (*probe, error) {
	output, w, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer w.Close()
	cmd := probeCommand(args...)
	cmd.Stdout, opts.Grace = w, time.Second
	tree, err := proctree.Start(cmd, opts)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start a command: %w", err), output.Close())
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		<-ctx.Done()
		tree.Stop(syscall.SIGTERM)
		_, _ = tree.Wait() // the output says whether it has succeeded
		_ = output.Close()
	}()
	return &probe{ctx, output, func() { cancel(); <-ended }}, nil
}

// readLine returns the probe's output, or its error.
func (p *probe) readLine() (string, error) {
	line, err := bufio.NewReader(p.output).ReadString('\n')
	text, failed := strings.CutPrefix(strings.TrimSpace(line), errorPrefix)
	switch {
	case failed:
		return "", errors.New(text)
	case err != nil && p.ctx.Err() != nil:
		return "", errors.New("a test command did not finish in time")
	case err != nil:
		return "", errors.New("a test command exited without output")
	}
	return text, nil
}
