//go:build linux

package peers

import (
	"context"
	"fmt"

	"trivet/cluster/consensus/deathwatch"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// ConfirmTerm returns the current term of the server with the given ID. It fails
// if a different server responds at address.
func (p *Pool) ConfirmTerm(ctx context.Context, id, address string) (uint64, error) {
	resp, err := p.queryTerm(ctx, id, address)
	return resp.GetTerm(), err
}

// IsWorking reports whether a server responds, and says that it gets its own work done.
func (p *Pool) IsWorking(ctx context.Context, id, address string) bool {
	resp, err := p.queryTerm(ctx, id, address)
	return err == nil && !resp.GetFailing()
}

// ProbeSuccessor returns an error unless the server with the given ID responds and is able to lead.
func (p *Pool) ProbeSuccessor(ctx context.Context, id, address string) error {
	resp, err := p.queryTerm(ctx, id, address)
	if resp.GetHalted() {
		return fmt.Errorf("server at %s has stopped applying the log", address)
	}
	return err
}

func (p *Pool) queryTerm(ctx context.Context, id, address string) (*peerv1.ConfirmTermResponse, error) {
	client, err := p.Client(address)
	if err != nil {
		return nil, err
	}
	resp, err := client.ConfirmTerm(ctx, &peerv1.ConfirmTermRequest{})
	if err != nil {
		return nil, fmt.Errorf("get term of server %s: %w", id, err)
	}
	if resp.GetId() != id {
		return nil, fmt.Errorf("server at %s has ID %s, not %s", address, resp.GetId(), id)
	}
	return resp, nil
}

// ExchangeEvidence sends evidence of the leader's death to another voter and
// returns that voter's evidence.
func (p *Pool) ExchangeEvidence(ctx context.Context, to deathwatch.Server, e deathwatch.Evidence) (deathwatch.Evidence, error) {
	client, err := p.Client(to.Address)
	if err != nil {
		return deathwatch.Evidence{}, err
	}
	resp, err := client.Evidence(ctx, &peerv1.EvidenceRequest{
		Id: e.From, Term: e.Term, Leader: e.Leader, LastTerm: e.LastTerm, LastIndex: e.LastIndex,
	})
	if err != nil {
		return deathwatch.Evidence{}, fmt.Errorf("report leader failure to server %s: %w", to.ID, err)
	}
	return deathwatch.Evidence{
		From: resp.GetId(), Leader: e.Leader, Term: e.Term, Seen: resp.GetSeen(),
		LastTerm: resp.GetLastTerm(), LastIndex: resp.GetLastIndex(), Newest: resp.GetTerm(),
	}, nil
}
