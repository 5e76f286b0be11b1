//go:build linux

package tricorder

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/singleflight"

	"trivet/internal/rows/pgdb"
	"trivet/internal/runtime/panics"
	"trivet/proto/tricorder/moduletype"
)

// createTimeout bounds the creation of a table, including the connection attempt.
const createTimeout = 15 * time.Second

// sqlTypes gives PostgreSQL's internal name for each type of field.
var sqlTypes = map[moduletype.DataField_Type]string{
	moduletype.DataField_BOOL:    "bool",
	moduletype.DataField_DATE:    "date",
	moduletype.DataField_INT:     "int4",
	moduletype.DataField_INTEGER: "int4",
	moduletype.DataField_JSON:    "json",
	moduletype.DataField_JSONB:   "jsonb",
	moduletype.DataField_TEXT:    "text",
}

// A Database holds the tables into which upstream agents insert their rows.
type Database interface {
	// CreateTable makes sure that a table takes the rows of a schema with one field. It
	// returns the schema to send to agents, which put its names into SQL as they are.
	// The result is shared and must not be modified.
	CreateTable(ctx context.Context, schema *moduletype.Schema) (*moduletype.Schema, error)
}

// Postgres is the [Database] in PostgreSQL. It only ever adds tables and columns.
type Postgres struct {
	Settings pgdb.Settings
	// calls lets all agents of a wave share one connection.
	calls singleflight.Group
}

// CreateTable implements [Database].
func (p *Postgres) CreateTable(ctx context.Context, schema *moduletype.Schema) (*moduletype.Schema, error) {
	table, field := schema.GetName(), schema.GetFields()[0]
	call := p.calls.DoChan(fmt.Sprintln(table, field.GetName(), field.GetType()), func() (any, error) {
		// The call may outlast the agent that began it.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), createTimeout)
		defer cancel()
		return p.create(ctx, table, field)
	})
	select {
	case result := <-call:
		if result.Err != nil {
			return nil, fmt.Errorf("create the PostgreSQL table %s: %w", table, result.Err)
		}
		return result.Val.(*moduletype.Schema), nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (p *Postgres) create(ctx context.Context, table string, field *moduletype.DataField) (_ *moduletype.Schema, err error) {
	defer panics.RecoverTo(&err)
	conn, err := p.Settings.Connect(ctx)
	if err != nil {
		return nil, err
	}
	defer pgdb.Close(conn)
	column := pgdb.Column{Name: field.GetName(), Type: sqlTypes[field.GetType()]}
	err = pgdb.ChangeTable(ctx, conn, table, func(t pgdb.Table) (sql string, err error) {
		var exists bool
		column, exists, err = t.Place(column)
		definition := pgdb.QuoteName(column.Name) + " " + column.Type
		switch {
		case exists:
			return "", err
		case len(t.Types) > 0:
			return fmt.Sprintf("ALTER TABLE %s ADD %s;", pgdb.QuoteName(table), definition), nil
		}
		return fmt.Sprintf("CREATE TABLE %s (%s);", pgdb.QuoteName(table), definition), nil
	})
	if err != nil {
		return nil, err
	}
	// Only the database knows which names are keywords and so need quotes.
	params := [][]byte{[]byte(table), []byte(column.Name)}
	names := conn.ExecParams(ctx, "SELECT quote_ident($1), quote_ident($2)", params, nil, nil, nil).Read()
	if names.Err != nil {
		return nil, names.Err
	}
	return &moduletype.Schema{
		Name:   string(names.Rows[0][0]),
		Fields: []*moduletype.DataField{{Name: string(names.Rows[0][1]), Type: field.GetType()}},
	}, nil
}
