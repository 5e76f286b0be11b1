//go:build linux

package peers

import (
	"context"
	"fmt"

	"trivet/cluster/consensus/deathwatch"
	"trivet/cluster/serverhealth"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// ConfirmTerm returns the current term of the server with the given ID. It fails
// if a different server responds at address.
func (p *Pool) ConfirmTerm(ctx context.Context, id, address string) (uint64, error) {
	resp, err := p.queryTerm(ctx, id, address, new(peerv1.ConfirmTermRequest))
	return resp.GetTerm(), err
}

// QueryFacts is like ConfirmTerm for the server's health.
func (p *Pool) QueryFacts(ctx context.Context, id, address string) (serverhealth.Facts, error) {
	resp, err := p.queryTerm(ctx, id, address, &peerv1.ConfirmTermRequest{WithFacts: true})
	return serverhealth.DecodeFacts(resp.GetFacts()), err
}

// ProbeSuccessor returns an error unless the server with the given ID responds and is able to lead.
func (p *Pool) ProbeSuccessor(ctx context.Context, id, address string) error {
	facts, err := p.QueryFacts(ctx, id, address)
	if facts.IsHalted() {
		return fmt.Errorf("server at %s is halted", address)
	}
	return err
}

func (p *Pool) queryTerm(ctx context.Context, id, address string, req *peerv1.ConfirmTermRequest) (*peerv1.ConfirmTermResponse, error) {
	client, err := p.Client(address)
	if err != nil {
		return nil, err
	}
	resp, err := client.ConfirmTerm(ctx, req)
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
