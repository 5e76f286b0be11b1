// This example uses trivet's Go SDK. It calls the gRPC API, and then answers a workload's
// requests that have the header "x-example: go", until it is interrupted. Other requests
// still reach the workload. The SDK moves to another server when its own fails.
//
// Usage:
//
//	go run ./examples/go WORKLOAD
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"syscall"

	"trivet/client"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 {
		log.Fatal("usage: go run ./examples/go WORKLOAD")
	}
	if err := run(os.Args[1]); err != nil {
		log.Fatalf("%v\n%s", err, client.Details(err).Hint)
	}
}

func run(workload string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	// Use the cluster of the context file or of "trivet dev". To log in with a kubeconfig
	// too, as the trivet command does, add: import _ "trivet/client/kubeconfig"
	cluster, err := client.LoadContext(client.LoadOptions{})
	if err != nil {
		return err
	}
	pool, err := client.Dial(ctx, cluster, client.Options{})
	if err != nil {
		return err
	}
	defer pool.Close()

	// A pool is a gRPC connection with failover, and works with every generated client.
	list, err := operatorsvc.NewOperatorClient(pool).ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: cluster.Namespace})
	if err != nil {
		return err
	}
	for _, w := range list.GetWorkloads() {
		log.Printf("found the workload %s", w.GetName())
	}

	session, err := client.OpenSession(ctx, pool, client.SessionOptions{Name: client.UserName(os.Getenv)})
	if err != nil {
		return err
	}
	err = intercept(ctx, session, workload)
	// Closing the session removes its intercepts.
	return errors.Join(err, session.Close(context.WithoutCancel(ctx)))
}

// intercept answers the matching requests until ctx is done or the intercept ends.
func intercept(ctx context.Context, session *client.Session, workload string) error {
	local := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, "hello from Go")
	}))
	defer local.Close()

	_, err := session.Intercept(ctx, client.InterceptSpec{
		Name:      "go-example",
		Workload:  workload,
		Filter:    client.HTTPFilter{Headers: map[string]string{"x-example": "go"}},
		LocalPort: local.Listener.Addr().(*net.TCPAddr).Port,
	})
	if err != nil {
		return err
	}
	for {
		event, err := session.Next(ctx)
		if ctx.Err() != nil {
			return nil // interrupted
		}
		if err != nil {
			return err
		}
		switch event.Kind {
		case client.EventConnected:
			log.Printf("connected to %s", event.Server)
		case client.EventActive:
			log.Printf("answering the requests to %s that have the header x-example: go", workload)
		case client.EventWarning, client.EventFallback, client.EventNoAgent:
			log.Printf("warning: %s", event.Message)
		case client.EventFailed:
			return event.Err
		case client.EventRemoved:
			return errors.New("the intercept was removed")
		}
	}
}
