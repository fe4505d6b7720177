package dataplane

import (
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/l7"
)

// faultStage delays or fails an attempt on purpose.
type faultStage struct {
	stageBase
	fault *traffic.Fault
	pause *pause
}

func (s *faultStage) forward() l7.Response {
	r := s.r
	to := r.routing.to
	if to.Action.Fault == nil && to.Drill == nil {
		return s.pass()
	}
	if s.fault = to.FaultAt(r.routing.now, random()); s.fault == nil {
		return s.pass()
	}
	r.try.injected, r.injected = true, true
	if s.fault.Delay == 0 {
		return s.injectFault()
	}
	r.routing.count(r.plane.telemetry.traffic.Injected, "delay")
	s.pause = r.pause(time.Until(earlier(r.ex.Deadline, after(r.routing.now, s.fault.Delay))))
	return s
}

// injectFault injects the fault, after any delay.
func (s *faultStage) injectFault() l7.Response {
	r, fault := s.r, s.fault
	err := &l7.Error{Reason: l7.Injected, Status: fault.Status, GRPC: fault.GRPCCode()}
	switch r.routing.now = time.Now(); {
	case passed(r.ex.Deadline, r.routing.now):
		err = &l7.Error{Reason: l7.Timeout, Detail: "a route or fault drill injected a delay"}
	case fault.Reset:
		err = &l7.Error{Reason: l7.UpstreamReset, Detail: "injected by a route or fault drill"}
		r.routing.count(r.plane.telemetry.traffic.Injected, "reset")
	case err.Status == 0 && err.GRPC == 0:
		return s.pass()
	default:
		r.routing.count(r.plane.telemetry.traffic.Injected, "status")
	}
	r.try.noteError(err, r.grpc)
	return r.fail(err)
}

// Head implements l7.Response.
func (s *faultStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	if s.Response == nil {
		if err := s.pause.wait(w); err != nil {
			return nil, err
		}
		s.Response = s.injectFault()
	}
	return s.Response.Head(w)
}

// Close implements l7.Response.
func (s *faultStage) Close() {
	s.pause.stop()
	s.pause = nil
	s.stageBase.Close()
}
