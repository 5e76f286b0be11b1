//go:build linux

package podstream

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/fairshare"
	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/carrier"
)

const (
	// replyTimeout frees a response that the client does not read.
	replyTimeout = 30 * time.Second
	// entryMemory is for an element of a list in an admission, and for what the node derives from
	// it, in bytes.
	entryMemory = 256
)

// reserve charges n bytes to the stream of ctx until it has been served.
func reserve(ctx context.Context, n int) error {
	if !fairshare.FromContext(ctx).Take(fairshare.Bytes(n), fairshare.Normal) {
		return errs.Errorf(codes.ResourceExhausted, "your requests have used up their share of the node").WithHint("try again")
	}
	return nil
}

// reservePod pays for pod, which a stream keeps while the node moves on to newer versions of it.
func reservePod(ctx context.Context, pod *workload.Pod) error { return reserve(ctx, pod.Size()) }

// askManager asks the manager to admit req, which came from st, and reserves the response.
func (s *Server) askManager(ctx context.Context, st *carrier.Stream, req *carrierv1.PodStream, names []string) (*carrierv1.AdmitPodStreamResponse, error) {
	done, err := st.Account().StartCall(ctx)
	if err != nil {
		return nil, err
	}
	defer done()
	resp, err := s.cfg.Manager.AdmitPodStream(ctx, &carrierv1.AdmitPodStreamRequest{Stream: req, User: userOf(st), Names: names})
	if err != nil {
		return nil, err
	}
	entries := len(resp.GetNames()) + len(resp.GetAddresses())
	for _, c := range resp.GetSpec().GetContainers() {
		entries += 1 + len(c.GetVolumes())
	}
	return resp, reserve(ctx, proto.Size(resp)+entries*entryMemory)
}

// reply sends the result of encode, which runs as the user's work, and closes st.
func reply(ctx context.Context, st *carrier.Stream, encode func() ([]byte, error)) error {
	data, err := prepareReply(ctx, encode)
	if err != nil {
		return err
	}
	st.Accept()
	if len(data) > 0 {
		_ = st.SetWriteDeadline(time.Now().Add(replyTimeout)) // if it fails, so does Write
		if _, err := st.Write(data); err != nil {
			return err
		}
	}
	return st.Close()
}

func prepareReply(ctx context.Context, encode func() ([]byte, error)) ([]byte, error) {
	done, err := fairshare.FromContext(ctx).StartWork(ctx)
	if err != nil {
		return nil, err
	}
	defer done()
	data, err := encode()
	if err != nil {
		return nil, err
	}
	return data, reserve(ctx, cap(data))
}
