//go:build linux

package demo

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os"

	"trivet/dev/devenv"
	"trivet/internal/module/modbundle"
	"trivet/modules"
)

const (
	logModule = "log-patterns"
	// The files that the chapter's commands read.
	brokenFile = "broken.trivet"
	eventsFile = "inventory.events"

	// Regular expressions for what the good and the broken guest must yield.
	wantPattern = `error +[^\n]*index out of range \[\*\]`
	wantCrash   = `integer divide by zero in on_event \(logic\.c:\d+\)`
)

//go:embed broken/logic.wasm
var brokenGuest []byte

// savedEvents is the output of "trivet sample inventory" while some orders fail. If the module's
// struct event changes, save it again with:
//
//	trivet module run log-patterns --param pid=PID --save-events inventory.events
//
//go:embed inventory.events
var savedEvents []byte

func (d *demo) runModule(ctx context.Context) error {
	if err := d.writeBrokenVersion(ctx); err != nil {
		return err
	}
	d.say("In %s, eBPF copies what programs log, and a WebAssembly guest counts the lines by pattern.", logModule)
	if !d.hasEBPF() {
		d.omitted = append(d.omitted, "rollouts")
		return d.runOnSavedEvents(ctx)
	}
	return d.rollOut(ctx)
}

func (d *demo) writeBrokenVersion(ctx context.Context) error {
	b, err := modules.Bundle(logModule)
	if err != nil {
		return err
	}
	b.Wasm = brokenGuest
	b.Manifest.Version = "2.0.0"
	b.Source, err = b.Manifest.Encode()
	if err != nil {
		return err
	}
	packed, err := b.Pack()
	if err != nil {
		return err
	}
	signature, err := d.env.SignModule(ctx, modbundle.DigestOf(packed))
	if err == nil && signature != nil {
		err = os.WriteFile(d.env.Path(brokenFile+".sig"), signature, 0o600)
	}
	return errors.Join(err, os.WriteFile(d.env.Path(brokenFile), packed, 0o600))
}

func (d *demo) rollOut(ctx context.Context) error {
	d.say("Start a second node, and roll the module out to one node at a time.")
	if err := d.env.StartEmptyNode(ctx); err != nil {
		return err
	}
	// A rollout would leave out a node whose modules process has not connected yet.
	joined := step{command: "module status " + devenv.SampleModule, want: `node-2 +running`, poll: true}
	if output, err := d.execute(ctx, joined); err != nil {
		return fmt.Errorf("wait for %s: %w\n%s", devenv.EmptyNodeName, err, output)
	}
	return d.run(ctx, step{
		command: "module deploy " + logModule + " --waves 50 --bake 2s",
		want:    `wave 2 of 2.*nodes: 2 running`, show: `^wave|^module`,
	}, step{
		command: "sql 'SELECT workload, sum(lines) AS lines, level, pattern FROM log_patterns GROUP BY 1, 3, 4 ORDER BY 3, 1'",
		want:    wantPattern, poll: true,
	}, step{
		// A wave that fails ends early, so the long bake only allows for a slow machine.
		comment: "Deploy a version whose guest crashes. The first wave fails, and the servers roll it back.",
		command: "module deploy " + brokenFile + " --waves 50 --bake 20s", fails: true,
		want: `rolled back to 1\.0\.0.*wave 1.*` + wantCrash + `.*running on 2 of 2 nodes`, show: `^wave|^Error|^Hint`,
	})
}

func (d *demo) runOnSavedEvents(ctx context.Context) error {
	if err := os.WriteFile(d.env.Path(eventsFile), savedEvents, 0o600); err != nil {
		return err
	}
	return d.run(ctx, step{
		comment: "The guest needs no privileges. Feed it events that were saved from inventory.",
		command: "module run " + logModule + " --events " + eventsFile + " --columns lines,level,pattern", want: wantPattern,
	}, step{
		comment: "The same events expose a version whose guest crashes, before anyone deploys it.",
		command: "module run " + brokenFile + " --events " + eventsFile, fails: true, want: wantCrash, show: `^event 1 |^Error`,
	})
}
