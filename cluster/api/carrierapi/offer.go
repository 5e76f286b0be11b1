//go:build linux

package carrierapi

import (
	"context"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/cluster/nodestream"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

// OfferService asks the calling node for a connection whenever a client of the service waits at this server's relay.
func (s *Service) OfferService(req *carrierv1.OfferServiceRequest, stream carriersvc.Carriers_OfferServiceServer) error {
	ctx := stream.Context()
	name := roles.Caller(ctx).Name
	if service, ok := auditedServices[req.GetService()]; ok {
		name = service.endpoint(name)
	} else if req.GetService() != carrierv1.Service_SERVICE_TUNNEL {
		return errs.Errorf(codes.InvalidArgument, "unknown node service %s", req.GetService())
	}
	offer := s.cfg.OpenOffer(name)
	defer offer.Close()
	for next := (&carrierv1.OfferServiceResponse{Server: s.cfg.Self}); ; next = new(carrierv1.OfferServiceResponse) {
		if err := stream.Send(next); err != nil {
			return err
		}
		select {
		case <-offer.Requests():
		case <-s.cfg.Stopping:
			return nodestream.ErrStopping
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
