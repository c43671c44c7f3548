"""Every small schedule of two callers, one key and one fault, on the real code.

Random campaigns rarely put a retry, a second caller and a death into the same millisecond. Here nothing is
left to chance. A simulated cluster is built once and forked for each schedule: a setting, a fault, and the
instants at which the fault and the second call happen. In every fork all pairs of operations run at the same
time, each on a key of its own, and the linearizability checker judges each history.

```
./task small-worlds                                         every schedule, for hours
./task small-worlds -- --share 100                          one of a hundred
./task small-worlds -- --replay maps/kill/1.2/0.3/present/set+incr
```

`operations` has what one caller at a time would see, `stage` who is who and what breaks, `schedules` lists
them all, `scene` runs and judges one of them, and `running` forks the cluster for each. `store` is a
database that is slow, times out or fails.
"""
