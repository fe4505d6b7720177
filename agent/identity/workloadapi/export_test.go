package workloadapi

import "github.com/meshd/meshd/ca/spiffe"

// MakeTokensDue acts as if half of the life of all kept tokens were over.
func (s *Server) MakeTokensDue() {
	s.tokens.mu.Lock()
	defer s.tokens.mu.Unlock()
	for _, service := range s.tokens.services {
		for key, old := range service.kept {
			service.kept[key] = token{text: old.text}
		}
	}
}

// Strangers returns how many connections count as those of no service.
func (s *Server) Strangers() int {
	s.places.mu.Lock()
	defer s.places.mu.Unlock()
	return s.places.taken[spiffe.ID{}]
}
