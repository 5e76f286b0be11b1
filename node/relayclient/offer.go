package relayclient

import (
	"context"
	"errors"
	"time"

	"trivet/internal/rpc/serverpool"
	"trivet/internal/runtime/panics"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

const (
	// maxAnswers limits the requested connections that have not been passed to Config.Serve yet.
	maxAnswers = 16
	// answerTimeout ends a requested connection whose client has left. It allows for the client's next attempt.
	answerTimeout = 10 * time.Second
	// maxAnswerDials limits the search for one server behind a load balancer. With three servers and a
	// random choice, one search in three thousand fails.
	maxAnswerDials = 20
)

// offer opens a connection to the relay of conn's server whenever that asks for one, until the stream fails.
func (c *client) offer(ctx context.Context, conn *serverpool.Conn) error {
	stream, err := carriersvc.NewCarriersClient(conn).OfferService(ctx, &carrierv1.OfferServiceRequest{Service: c.Service})
	if err != nil {
		return err
	}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	server := first.GetServer()
	c.update(func() {
		c.offers[server]++
		if closeSpare := c.spares[server]; closeSpare != nil {
			closeSpare()
		}
	})
	defer c.update(func() { c.offers[server]-- })

	answers, ctx := panics.WithContext(ctx)
	defer answers.Stop()
	slots := make(chan struct{}, maxAnswers)
	for {
		if _, err := stream.Recv(); err != nil {
			return err
		}
		slots <- struct{}{}
		answers.Go(func() {
			defer func() { <-slots }()
			if err := c.answer(ctx, conn.Address, server); err != nil {
				c.Logger.Debug("failed to open a connection for a client", "relay", conn.Address, "err", err)
			}
		})
	}
}

// answer opens a connection to the relay of server, which address can lead to, and serves its client.
func (c *client) answer(ctx context.Context, address, server string) (err error) {
	defer panics.RecoverTo(&err)
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	for range maxAnswerDials {
		g, err := c.greet(ctx, address)
		if err != nil {
			return err
		}
		if g.challenge.Server == server {
			return c.join(ctx, g)
		}
		_ = g.conn.Close()
	}
	return errors.New("the address keeps leading to other servers")
}
