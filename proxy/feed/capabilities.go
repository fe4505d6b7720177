package feed

// withCapabilities returns the value to encode for a frame. It adds the flags without which 0.7.0 would refuse large policies, send
// whole parts, evict old processes with an empty plan, and stop pushing back. Nothing else reads them, so the next release can drop them.
func withCapabilities(f Frame) any {
	type hello struct {
		*Hello
		LargeParts bool `json:"large_parts"`
		Compact    bool `json:"compact"`
		Closes     bool `json:"closes"`
	}

	type plan struct {
		*Plan
		PushBack bool `json:"push_back"`
	}

	switch {
	case f.Hello != nil:
		return map[string]hello{"hello": {Hello: f.Hello, LargeParts: true, Compact: true, Closes: true}}
	case f.Plan != nil:
		return map[string]plan{"plan": {Plan: f.Plan, PushBack: true}}
	default:
		return f
	}
}
