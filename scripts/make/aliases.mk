# The targets of earlier releases, what each runs now, and where their variables go.
former.abuse = $(if $(filter --fuzz,$(ABUSE_ARGS)),stress-fuzz) stress-abuse
former.contenders = compare-contenders compare-grpc_calls compare-grpc_servicers MAY_FAIL=grpc_%
former.edge = edge-interop stress-edge_sessions stress-edge_upstream
former.endurance = stress-endurance
former.fuzz = stress-fuzz
former.honesty = stress-known_answers
former.membership = compare-membership
former.other-stress = interop stress-all
former.replicas = stress-group_load
former.rolling = stress-rolling_updates
former.sim = compare-sim
former.storm = stress-storm
former.zeebe = compare-zeebe
args.abuse = $(filter-out --fuzz,$(ABUSE_ARGS))
args.all = $(addprefix --ignore=tests/stress/,abuse edge_sessions edge_upstream endurance group_load known_answers rolling_updates steady_load trial)
args.contenders = $(CONTENDERS_ARGS)
args.edge_upstream = $(EDGE_ARGS)
args.endurance = $(ENDURANCE_ARGS)
args.known_answers = $(HONESTY_ARGS)
args.membership = $(MEMBERSHIP_ARGS)
args.rolling_updates = $(ROLLING_ARGS)
args.sim = $(SIM_ARGS)
args.zeebe = $(ZEEBE_ARGS)

FORMER := $(patsubst former.%,%,$(filter former.%,$(.VARIABLES)))
.PHONY: $(FORMER)
$(FORMER):
	@$(MAKE) --no-print-directory --jobs=1 $(former.$@)
