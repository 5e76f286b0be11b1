package sample

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"time"

	"trivet/internal/timing/retry"
)

// customerInterval is the pause between two customers.
const customerInterval = 200 * time.Millisecond

// quantities are the amounts that successive customers order.
var quantities = []int{1, 12, 2, 6, 1, 3, 10, 2}

// sendLoad plays one customer after another until ctx is done.
func sendLoad(ctx context.Context, frontendURL string) {
	for i := 0; retry.Sleep(ctx, customerInterval) == nil; i++ {
		order := fmt.Sprintf("item=%s&quantity=%d", items[i%len(items)], quantities[i%len(quantities)])
		_, _, browseErr := Send(ctx, http.MethodGet, frontendURL+"/products", nil, "")
		_, _, orderErr := Send(ctx, http.MethodPost, frontendURL+"/order", nil, order)
		if err := errors.Join(browseErr, orderErr); err != nil && ctx.Err() == nil {
			log.Print(err)
		}
	}
}
