package workloadapi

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
