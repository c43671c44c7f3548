"""The replicated state, one module per structure. Pure; `ConsistentMachine` passes in committed commands."""
