// The command*.go files read and rewrite the command lines of Docker and Compose.
//
// A container is started by its engine, and so inherits nothing from the command that asks
// for it. [Join] therefore changes "docker run" and "docker compose up" to use a session's
// sidecar, and [CheckNative] refuses such commands in a session that has none.

package sidecar

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/files"
)

const (
	// commandLabel tells the container of one command from the other containers of its session.
	commandLabel = "trivet.command"
	// updateTimeout limits the wait for a session that may be suspended.
	updateTimeout = 2 * time.Second
	// bulkOutput is the size from which a write to the terminal is data, and no announcement.
	bulkOutput = 16 << 10
)

// A Command is a "docker run", or an "up" or "run" of Compose, that can join a session.
type Command struct {
	line line
	run  *runLine // nil for Compose
}

// ParseCommand returns a usage error unless args can join a session. first is set for the command
// of "trivet run", with which the session begins and ends.
func ParseCommand(args []string, first bool) (*Command, error) {
	l, ok := splitLine(args)
	switch {
	case !ok:
		return nil, render.Usagef("%s would run outside the session, which is for containers", args[0]).
			WithHint("use: trivet exec -- docker run IMAGE %s; or start a session without --docker", quote(args))
	case !l.canJoin():
		return nil, render.Usagef("only 'docker run', and 'up' and 'run' of Compose, can join a session").
			WithHint("use one of those; to work with containers that have joined, run '%s' without trivet", quote(args))
	case !l.plain:
		return nil, render.Usagef("only the docker command itself can join a session, without a wrapper or global flags").
			WithHint("after --, use: %s; select the engine with DOCKER_HOST or DOCKER_CONTEXT", l.suggest())
	}
	c := &Command{line: l}
	detaches := func(arg string) bool { return arg == "-d" || arg == "--detach" || arg == "--wait" }
	detach := l.verb == "up" && slices.ContainsFunc(l.rest, detaches)
	if !l.isCompose() {
		var err error
		c.run, err = parseRun(l.rest)
		if err != nil {
			return nil, err
		}
		detach = c.run.detach
	}
	switch {
	case detach && first:
		// The session ends when its first command exits, and a detached command exits at once.
		return nil, render.Usagef("a container in the background would end at once, with the session").
			WithHint("start the session with trivet run --docker --detach, and then: trivet exec -- %s", l.suggest())
	case c.Hostname() != "" && !first:
		return nil, render.Usagef("--hostname cannot be used, because the containers of a session share the pod's name").WithHint("omit it")
	}
	return c, nil
}

// Hostname returns the value of --hostname, which only a new sidecar can apply.
func (c *Command) Hostname() string {
	if c.run == nil {
		return ""
	}
	return c.run.hostname
}

// A RunSession describes a running session that a container can join.
type RunSession struct {
	Info
	// Workload is the default name of the Compose service that joins.
	Workload string
	// Update is set only in the process that holds the session, and by runsession.Join.
	Update UpdateFunc `json:"-"`
}

// A Joined is a command that is ready to run in a session.
type Joined struct {
	// Args and Env describe the docker process. No variable of the pod is in Args.
	Args, Env []string
	// Services are the names of the Compose services that join.
	Services []string

	session *RunSession
	warn    func(error)
	// file holds the variables, or the Compose model.
	file string
	// label marks the container that ends with the command, if any, and ports are its own.
	label string
	ports []Port
	tty   bool
}

// Join prepares s for the command's containers, which get the variables of env. ctx applies
// only until it returns. The caller must close the result once the command has exited.
func (c *Command) Join(ctx context.Context, s *RunSession, env files.Environment, warn func(error)) (*Joined, error) {
	f, err := os.CreateTemp(s.Dir, "command-")
	if err != nil {
		return nil, err
	}
	j := &Joined{Env: os.Environ(), session: s, warn: warn, file: f.Name()}
	var change Change
	if c.run != nil {
		change, err = j.prepareRun(c, env, f)
	} else {
		change, err = j.prepareCompose(ctx, c, env, f)
	}
	if err = errors.Join(err, f.Close()); err == nil {
		err = s.Update(ctx, change)
	}
	if err != nil {
		_ = os.Remove(j.file)
		return nil, err
	}
	return j, nil
}

func (j *Joined) prepareRun(c *Command, env files.Environment, file io.Writer) (Change, error) {
	j.Args = slices.Concat(c.line.program, []string{"run"}, j.session.RunFlags(), []string{"--env-file", j.file})
	lines, others := env.EncodeDocker()
	var omitted []string
	for _, pair := range others {
		// The file cannot hold a line break, but docker can pass on a variable of its own.
		if name, _, _ := strings.Cut(pair, "="); files.IsSafe(name, "") {
			j.Args, j.Env = append(j.Args, "--env", name), append(j.Env, pair)
		} else {
			omitted = append(omitted, render.Clean(name))
		}
	}
	if len(omitted) > 0 {
		j.warn(errs.Errorf(codes.FailedPrecondition,
			"the container does not get these variables, which docker cannot pass safely: %s", strings.Join(omitted, ", ")).
			WithHint("Compose can pass any variable"))
	}
	if !c.run.detach {
		j.label, j.ports = commandLabel+"="+NewName(), c.run.change.Publish
		j.Args = append(j.Args, "--label", j.label)
	}
	j.Args, j.tty = append(j.Args, c.run.args...), c.run.tty // the user's flags come last, and win
	_, err := file.Write(lines)
	return c.run.change, err
}

// Watch returns the writer for an output stream of the command. It holds each write until
// the container's ports are on localhost, so that a debugger can connect when it is
// announced. A command that needs the terminal gets w itself.
func (j *Joined) Watch(w io.Writer) io.Writer {
	if j.label == "" || j.tty {
		return w
	}
	return &watcher{j, w}
}

type watcher struct {
	joined *Joined
	w      io.Writer
}

func (w *watcher) Write(p []byte) (int, error) {
	if len(p) < bulkOutput {
		w.joined.update(Change{})
	}
	return w.w.Write(p)
}

// update ignores errors, because a session that has failed says so itself.
func (j *Joined) update(c Change) {
	ctx, cancel := context.WithTimeout(context.Background(), updateTimeout)
	defer cancel()
	_ = j.session.Update(ctx, c)
}

// Close removes the container of a "docker run" that was killed, and closes its ports.
// Containers of Compose, and containers in the background, remain until the session ends.
func (j *Joined) Close() {
	_ = os.Remove(j.file) // or else with its directory
	if j.label == "" {
		return
	}
	if err := RemoveContainers(j.label); err != nil {
		j.warn(fmt.Errorf("the container with the label %s may remain: %w", j.label, err))
	}
	j.update(Change{Unpublish: j.ports})
}
