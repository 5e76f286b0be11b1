//go:build linux

package operatorapi

import (
	"encoding/base64"
	"iter"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// Page limits, chosen to stay well below gRPC's 4 MiB message limit.
const (
	maxPageRows  = 1000
	maxPageBytes = 1 << 20
)

// paginate returns one page of rows, which must be sorted by key. convert returns a
// row's API form and whether to include it.
func paginate[R any, M proto.Message](
	rows iter.Seq[R], req *operatorv1.Page, key func(R) string, convert func(R) (M, bool),
) (items []M, next string, err error) {
	after, err := base64.RawURLEncoding.DecodeString(req.GetToken())
	if err != nil {
		return nil, "", errs.Errorf(codes.InvalidArgument, "invalid page token %q", req.GetToken()).
			WithHint("use the next_page_token of the previous response, or omit the token")
	}
	limit := maxPageRows
	if n := int(req.GetSize()); n > 0 {
		limit = min(n, maxPageRows)
	}
	last, bytes := "", 0
	for row := range rows {
		k := key(row)
		// The token is the last key of the previous page, so it stays valid when rows change.
		if req.GetToken() != "" && k <= string(after) {
			continue
		}
		m, ok := convert(row)
		if !ok {
			continue
		}
		size := proto.Size(m)
		// A page holds at least one row, however large.
		if len(items) == limit || (len(items) > 0 && bytes+size > maxPageBytes) {
			return items, base64.RawURLEncoding.EncodeToString([]byte(last)), nil
		}
		items = append(items, m)
		last, bytes = k, bytes+size
	}
	return items, "", nil
}
