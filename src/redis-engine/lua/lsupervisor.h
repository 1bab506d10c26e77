/*
** Supervision of a Lua state by its host (added for Coterie, see README.md)
*/

#ifndef lsupervisor_h
#define lsupervisor_h

#include "lua.h"


/* Returns whether the running code must be interrupted. Must not use Lua. */
typedef int (*lua_MustStop) (void *ud);

/* Called when the allocator rejects `bytes' more bytes. Returns whether to
   try again. */
typedef int (*lua_GrowHeap) (void *ud, size_t bytes);


/* Sets or removes the supervisor, and clears any interruption. */
LUA_API void lua_supervise (lua_State *L, lua_MustStop muststop,
                            lua_GrowHeap growheap, void *ud);

/* Returns the `ud' of the supervisor, or NULL. */
LUA_API void *lua_supervisor (lua_State *L);

/* Makes all further checkpoints fail. */
LUA_API void lua_interrupt (lua_State *L);

/* A checkpoint that returns whether the state is interrupted. */
LUA_API int lua_interrupted (lua_State *L);

/* A checkpoint that raises a memory error if the state is interrupted. */
LUA_API void lua_checkpoint (lua_State *L);


#if defined(LUA_CORE)

/*
** The work between two checkpoints is at most proportional to the size of
** the heap, so each checkpoint is charged that size. This needs no estimate
** for individual operations, such as a lookup among colliding keys.
*/
#define luaE_interrupted(L) \
	((G(L)->credit -= cast(l_mem, G(L)->totalbytes)) < 0 && luaE_poll(L))

/*
** A memory error allocates nothing and runs no error handler. Use this only
** where an allocation could fail too, so that all callers expect the error.
*/
#define luaE_checkpoint(L) \
	{ if (luaE_interrupted(L)) luaD_throw(L, LUA_ERRMEM); }

LUAI_FUNC int luaE_poll (lua_State *L);

#endif

#endif
