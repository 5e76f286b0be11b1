package sqlite

import (
	"context"
	"fmt"
	"strings"

	"github.com/ncruces/go-sqlite3"
)

// A Gap summarizes the dropped rows of a module. All were dropped between After and
// Before, in Unix milliseconds.
type Gap struct {
	Module        string
	Rows          uint64
	After, Before int64
}

// Gaps returns the recorded gaps among the stored rows of the given modules.
func (s *Store) Gaps(ctx context.Context, modules []string) ([]Gap, error) {
	if len(modules) == 0 {
		return nil, nil
	}
	quoted := make([]string, len(modules))
	for i, m := range modules {
		quoted[i] = sqlite3.Quote(m)
	}
	sql := fmt.Sprintf(`
		SELECT module, sum(lost), min(coalesce((
			SELECT p.ended FROM trivet_ranges p WHERE p.module = r.module AND p.first < r.first ORDER BY p.first DESC LIMIT 1
		), began)), max(began) FROM trivet_ranges r WHERE lost > 0 AND module IN (%s) GROUP BY module ORDER BY module`, strings.Join(quoted, ", "))
	var gaps []Gap
	err := QueryFile(ctx, s.path, sql, Results{
		Header: func(_, _ []string) error { return nil },
		Row: func(v []any) error {
			gaps = append(gaps, Gap{Module: v[0].(string), Rows: uint64(v[1].(int64)), After: v[2].(int64), Before: v[3].(int64)})
			return nil
		},
	})
	return gaps, err
}
