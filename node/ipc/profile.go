//go:build linux

package ipc

import (
	"context"
	"encoding/json"
	"io"
	"os"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// profileResult is the response to kindProfile. One of its fields is set.
type profileResult struct {
	Profile []byte      `json:"profile,omitempty"`
	Error   *errs.Error `json:"error,omitempty"`
}

type profileFunc func(context.Context, *operatorv1.ProfileProcessRequest) (*operatorv1.ProfileProcessResponse, error)

// ProfileProcess asks the supervisor for a profile of itself or of any child.
func (c *Client) ProfileProcess(
	ctx context.Context, req *operatorv1.ProfileProcessRequest,
) (*operatorv1.ProfileProcessResponse, error) {
	return decodeProfile(c.conn.readPipe(ctx, &message{Kind: kindProfile, Profile: req}))
}

// ProfileProcess returns a profile of the child.
func (s *Server) ProfileProcess(
	ctx context.Context, req *operatorv1.ProfileProcessRequest,
) (*operatorv1.ProfileProcessResponse, error) {
	return decodeProfile(s.query(ctx, &message{Kind: kindProfile, Profile: req}))
}

func decodeProfile(data []byte, err error) (*operatorv1.ProfileProcessResponse, error) {
	if err != nil {
		return nil, err
	}
	var result profileResult
	if json.Unmarshal(data, &result) != nil {
		return nil, errs.Errorf(codes.Aborted, "the process ended or stalled before its profile was complete")
	}
	if result.Error != nil {
		return nil, result.Error
	}
	return &operatorv1.ProfileProcessResponse{Profile: result.Profile}, nil
}

// serveProfile responds to m and closes files. It can take minutes, so it needs its own goroutine.
func serveProfile(ctx context.Context, m *message, files []*os.File, take profileFunc) {
	writePipe(files, func(w io.Writer) error {
		resp, err := take(ctx, m.Profile)
		return json.NewEncoder(w).Encode(profileResult{resp.GetProfile(), errs.From(err)})
	})
}
