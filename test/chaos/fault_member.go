package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

var memberFaults = []faultKind{
	{name: "remove-and-add", targets: anyServer, run: removeAndAdd},
	{name: "replace", targets: []string{follower}, run: replace},
}

// membershipTimeout bounds a membership change, including retries.
const membershipTimeout = 20 * time.Second

// peerID returns the Raft ID of s according to the server at index via, or "" if s
// is not a member.
func (c *Cluster) peerID(ctx context.Context, via int, s *Server) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := c.operator(via).ListPeers(ctx, &operatorv1.ListPeersRequest{})
	if err != nil {
		return "", err
	}
	for _, p := range resp.GetPeers() {
		if p.GetAddress() == s.Address {
			return p.GetId(), nil
		}
	}
	return "", nil
}

// changeMembership retries call on a server other than the target until it
// succeeds.
func (x *execution) changeMembership(ctx context.Context, desc string, call func(context.Context, operatorsvc.OperatorClient) error) error {
	ctx, cancel := context.WithTimeout(ctx, membershipTimeout)
	defer cancel()
	via := x.cluster.others(x.target.Index)[0]
	return poll(ctx, desc, func(ctx context.Context) error {
		actx, cancel := context.WithTimeout(ctx, membershipTimeout/2)
		defer cancel()
		return call(actx, x.cluster.operator(via.Index))
	})
}

func (x *execution) addPeer(ctx context.Context, replaces string) error {
	err := x.changeMembership(ctx, "add "+x.target.Name, func(ctx context.Context, c operatorsvc.OperatorClient) error {
		_, err := c.AddPeer(ctx, &operatorv1.AddPeerRequest{Address: x.target.Address, Replaces: replaces})
		return err
	})
	if err != nil {
		return err
	}
	id, err := x.cluster.peerID(ctx, x.cluster.others(x.target.Index)[0].Index, x.target)
	if err == nil && id == "" {
		err = fmt.Errorf("%s is not a member after being added", x.target.Name)
	}
	x.addEvidence("%s was added as %s", x.target.Name, id)
	return err
}

// removeAndAdd removes a running server from the cluster and adds it back. A
// removed server cannot rejoin, so it returns with empty data and a new ID.
func removeAndAdd(ctx context.Context, x *execution) error {
	via := x.cluster.others(x.target.Index)[0].Index
	id, err := x.cluster.peerID(ctx, via, x.target)
	if err != nil || id == "" {
		return errors.Join(err, fmt.Errorf("%s is not among the peers", x.target.Name))
	}
	err = x.changeMembership(ctx, "remove "+x.target.Name, func(ctx context.Context, c operatorsvc.OperatorClient) error {
		if _, err := c.RemovePeer(ctx, &operatorv1.RemovePeerRequest{Id: id}); err != nil && errs.Code(err) != codes.NotFound {
			return err
		}
		return nil
	})
	if err != nil {
		return err
	}
	left, err := x.cluster.peerID(ctx, via, x.target)
	switch {
	case err != nil:
		return err
	case left != "":
		return fmt.Errorf("%s is still a peer after it was removed", x.target.Name)
	}
	x.addEvidence("%s (%s) was removed", x.target.Name, id)
	if err := errors.Join(x.holdAvailable(ctx), x.killServers(x.target), os.RemoveAll(x.target.dataDir())); err != nil {
		return err
	}
	return errors.Join(x.restartServers(x.target), x.addPeer(ctx, ""))
}

// replace kills and wipes a server and adds it back as its own replacement.
func replace(ctx context.Context, x *execution) error {
	via := x.cluster.others(x.target.Index)[0].Index
	old, err := x.cluster.peerID(ctx, via, x.target)
	if err != nil || old == "" {
		return errors.Join(err, fmt.Errorf("%s is not among the peers", x.target.Name))
	}
	if err := x.killServers(x.target); err != nil {
		return err
	}
	if err := errors.Join(os.RemoveAll(x.target.dataDir()), x.holdAvailable(ctx), x.restartServers(x.target), x.addPeer(ctx, old)); err != nil {
		return err
	}
	id, err := x.cluster.peerID(ctx, via, x.target)
	if err == nil && id == old {
		err = fmt.Errorf("%s kept ID %s after its data was wiped", x.target.Name, id)
	}
	return err
}

// transferStorm requests Step.Size leadership transfers in quick succession.
func transferStorm(ctx context.Context, x *execution) error {
	before := x.cluster.term(ctx)
	done := 0
	for range int(x.step.Size) {
		i := x.rnd.IntN(numServers)
		tctx, cancel := context.WithTimeout(ctx, 3*rpcTimeout)
		_, err := x.cluster.operator(i).TransferLeadership(tctx, &operatorv1.TransferLeadershipRequest{})
		cancel()
		if err == nil {
			done++
		} else if ctx.Err() != nil {
			return ctx.Err()
		}
		if err := retry.Sleep(ctx, time.Duration(randBetween(x.rnd, 50, 600))*time.Millisecond); err != nil {
			return err
		}
	}
	if err := x.holdAvailable(ctx); err != nil {
		return err
	}
	after := x.cluster.term(ctx)
	x.addEvidence("%d transfers, terms %d to %d", done, before, after)
	if done == 0 || after <= before {
		return fmt.Errorf("%d of %d transfers succeeded, terms %d to %d", done, int(x.step.Size), before, after)
	}
	return nil
}
