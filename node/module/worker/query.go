package worker

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/rowvalue"
	"trivet/node/module/sink/sqlite"
	rowv1 "trivet/proto/trivet/row/v1"
)

// maxResultMessage allows for encoding overhead and for the replacement of invalid UTF-8.
const maxResultMessage = 3 * sqlite.MaxRowBytes

type queryRequest struct{ Path, SQL string }

type resultHeader struct{ Columns, Tables []string }

// Query is a [sqlite.QueryFunc] that runs the query in a new worker, which it kills
// when ctx is done.
func (h *Host) Query(ctx context.Context, path, sql string, results sqlite.Results) error {
	cmd, conn, err := h.startProcess(&stderrLogger{logger: h.cfg.Logger.With("worker", "query")})
	if err != nil {
		return err
	}
	defer conn.Close()
	kill := func() { _ = cmd.Process.Kill() } // the process may have exited
	defer context.AfterFunc(ctx, kill)()

	r := reader{src: bufio.NewReader(conn), limit: maxResultMessage}
	ioErr := writeJSON(conn, msgQuery, queryRequest{Path: path, SQL: sql})
	for ioErr == nil && err == nil {
		var head header
		var body []byte
		if head, body, ioErr = r.next(); ioErr == nil {
			err = handleResult(head.Kind, body, results)
		}
	}
	kill()
	_ = cmd.Wait() // reported below if the exit was unexpected
	switch {
	case errors.Is(err, errExit):
		return nil
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case ioErr != nil:
		return errs.New(codes.Internal, sqlite.ReasonCrashed, "query worker failed (%s): %w", cmd.ProcessState, ioErr)
	}
	return err
}

// handleResult passes a message to results. It returns errExit when the query has
// completed successfully.
func handleResult(kind messageKind, body []byte, results sqlite.Results) error {
	switch kind {
	case msgResultHeader:
		var head resultHeader
		if err := json.Unmarshal(body, &head); err != nil {
			return fmt.Errorf("decode result header: %w", err)
		}
		return results.Header(head.Columns, head.Tables)
	case msgResultRow:
		var row rowv1.Row
		if err := proto.Unmarshal(body, &row); err != nil {
			return fmt.Errorf("decode result row: %w", err)
		}
		values := make([]any, len(row.GetValues()))
		for i, v := range row.GetValues() {
			values[i] = rowvalue.Decode(v)
		}
		return results.Row(values)
	case msgExit:
		if err := decodeExit(body); err != nil {
			return err
		}
		return errExit
	}
	return fmt.Errorf("unexpected message kind %d", kind)
}

// runQuery is the child side of [Host.Query].
func runQuery(ctx context.Context, host io.Writer, body []byte) error {
	var req queryRequest
	if err := json.Unmarshal(body, &req); err != nil {
		return fmt.Errorf("decode query: %w", err)
	}
	w := bufio.NewWriter(host)
	err := sqlite.QueryFile(ctx, req.Path, req.SQL, sqlite.Results{
		Header: func(columns, tables []string) error {
			return errors.Join(writeJSON(w, msgResultHeader, resultHeader{Columns: columns, Tables: tables}), w.Flush())
		},
		Row: func(values []any) error {
			msg, err := proto.MarshalOptions{}.MarshalAppend(newMessage(), rowvalue.EncodeRow(values))
			if err != nil {
				return err
			}
			return header{Kind: msgResultRow}.write(w, msg)
		},
	})
	return errors.Join(err, w.Flush())
}

func writeJSON(w io.Writer, kind messageKind, v any) error {
	body, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return header{Kind: kind}.write(w, newMessage(body...))
}
