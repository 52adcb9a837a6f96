// A task that runs one part of a grid launches the kernel with an offset. These definitions hide the offset, so
// that the kernel sees the whole grid. KOS_GRID(d) is the number of blocks in dimension d.
size_t kos_group_id(uint d) { return get_group_id(d) + get_global_offset(d) / get_local_size(d); }
#define get_group_id(d) kos_group_id(d)
#define get_num_groups(d) ((size_t)KOS_GRID(d))
#define get_global_size(d) (get_num_groups(d) * get_local_size(d))
#define get_global_offset(d) ((size_t)0)
