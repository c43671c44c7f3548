"""Every small schedule of two callers, one key and one fault, on the real code.

Random campaigns rarely put a retry, a second caller and a death into the same millisecond. Here nothing is
left to chance. A schedule has a setting, a fault, and the instants at which the fault and the second call
happen. All pairs of operations run at the same time, each on a key of its own. They run once without a fault,
and the process forks at the instant of each fault. The linearizability checker judges each history.

```
./task small-worlds                                         all, under four processor hours
./task small-worlds -- --share 100                          one of a hundred
./task small-worlds -- --replay maps/kill/1.2/0.3/present/set+incr
```

`operations` has what one caller at a time would see, `stage` who is who and what breaks, `schedules` lists
them all, `scene` runs and judges one of them, and `running` forks the cluster for each. `store` is a
database that is slow, times out or fails.
"""
