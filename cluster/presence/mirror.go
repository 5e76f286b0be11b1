package presence

import (
	"context"
)

// Mirror copies the registry's attachments into v under the given server and boot
// IDs until ctx is done.
func (r *Registry) Mirror(ctx context.Context, v *View, server, boot string) {
	sub := r.Subscribe()
	defer sub.Close()
	for full := true; ; full = false {
		atts, err := sub.Next(ctx)
		if err != nil {
			return
		}
		v.Set(server, boot, full, atts)
	}
}
