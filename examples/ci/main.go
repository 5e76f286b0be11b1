// Command ci runs a test, and fails if a connection of a workload is refused meanwhile.
// It needs only the permission observe, and no deployed module.
//
//	go run ./examples/ci NAMESPACE WORKLOAD COMMAND [ARG...]
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"time"

	"trivet/client"
	_ "trivet/client/kubeconfig" // logs in with a kubeconfig or a ServiceAccount
	"trivet/client/rows"
)

// lastRows is how long the rows of the test's last events may take.
const lastRows = 2 * time.Second

var errTestDone = errors.New("the test has ended")

func main() {
	log.SetFlags(0)
	if len(os.Args) < 4 {
		log.Fatal("usage: ci NAMESPACE WORKLOAD COMMAND [ARG...]")
	}
	if err := check(context.Background(), os.Args[1], os.Args[2], os.Args[3:]); err != nil {
		log.Fatal(err)
	}
}

func check(ctx context.Context, namespace, workload string, command []string) error {
	cluster, err := client.LoadContext(client.LoadOptions{})
	if err != nil {
		return err
	}
	pool, err := client.Dial(ctx, cluster, client.Options{})
	if err != nil {
		return err
	}
	defer pool.Close()

	req := rows.WatchRequest{Module: "tcp-connect", Columns: []string{"remote_port"}}
	for _, text := range []string{"namespace=" + namespace, "workload=" + workload, "error=ECONNREFUSED"} {
		condition, err := rows.ParseCondition(text)
		if err != nil {
			return err
		}
		req.Conditions = append(req.Conditions, condition)
	}
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	failed := 0
	err = (&rows.Reader{Pool: pool, Purpose: "ci"}).Watch(ctx, req, func(e rows.Event) error {
		// A build must not pass for lack of rows.
		if e.Err != nil || e.Missed > 0 || e.Gap != "" || e.Omission != "" || (e.State != nil && !e.State.GetRunning()) {
			return fmt.Errorf("some connections may have gone unseen: %+v", e)
		}
		if e.Ready {
			go func() { stop(runTest(ctx, command)) }()
		}
		for row := range e.Block.Rows() {
			fmt.Printf("a connection to port %d was refused\n", row[0].Number)
			failed++
		}
		return nil
	})
	switch {
	case !errors.Is(err, errTestDone):
		return err
	case failed > 0:
		return fmt.Errorf("%d connections were refused", failed)
	}
	return nil
}

// runTest returns errTestDone if the command succeeds.
func runTest(ctx context.Context, command []string) error {
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("run the test: %w", err)
	}
	time.Sleep(lastRows)
	return errTestDone
}
