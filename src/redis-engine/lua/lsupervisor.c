/*
** Supervision of a Lua state by its host (added for Coterie, see README.md)
*/

#include <time.h>

#define lsupervisor_c
#define LUA_CORE

#include "lua.h"

#include "ldo.h"
#include "lstate.h"
#include "lsupervisor.h"


/* The clock is read once the checkpoints have been charged this many bytes. */
#define POLLCREDIT	(16 << 20)

/* With a large heap, every checkpoint reads the clock, so it must be cheap. */
#if defined(CLOCK_MONOTONIC_COARSE)
#define POLLCLOCK	CLOCK_MONOTONIC_COARSE
#else
#define POLLCLOCK	CLOCK_MONOTONIC
#endif


static unsigned long milliseconds (void) {
  struct timespec now = {0, 0};
  clock_gettime(POLLCLOCK, &now);
  return cast(unsigned long, now.tv_sec) * 1000 + now.tv_nsec / 1000000;
}


/* Calls the supervisor, at most once per tick of the clock. */
int luaE_poll (lua_State *L) {
  global_State *g = G(L);
  if (g->muststop != NULL && !g->interrupted) {
    unsigned long now = milliseconds();
    if (now != g->lastpoll) {
      g->lastpoll = now;
      g->interrupted = (g->muststop(g->supervisor) != 0);
    }
  }
  g->credit = g->interrupted ? 0 : POLLCREDIT;
  /* Finalizers belong to the host, and may run outside a protected call. */
  return g->interrupted && L->allowhook;
}


LUA_API void lua_supervise (lua_State *L, lua_MustStop muststop,
                            lua_GrowHeap growheap, void *ud) {
  global_State *g = G(L);
  g->muststop = muststop;
  g->growheap = growheap;
  g->supervisor = ud;
  g->credit = POLLCREDIT;
  g->lastpoll = milliseconds();
  g->interrupted = 0;
}


LUA_API void *lua_supervisor (lua_State *L) {
  return G(L)->supervisor;
}


LUA_API void lua_interrupt (lua_State *L) {
  G(L)->interrupted = 1;
  G(L)->credit = 0;
}


LUA_API int lua_interrupted (lua_State *L) {
  return luaE_interrupted(L);
}


LUA_API void lua_checkpoint (lua_State *L) {
  luaE_checkpoint(L);
}
